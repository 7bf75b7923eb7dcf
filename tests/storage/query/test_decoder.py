"""Decoding only the named fields of a row gives the same results and refusals as decoding the whole row.

A row is built from its pairs of name and value, so that it can have what no dict has, such as a name twice.
"""

import math
import random
from functools import reduce

import msgpack
import pytest

from neumann.errors import BadInput
from neumann.format import validation
from neumann.format.command import Limits, encode_put, pack_value, row_key
from neumann.format.sort_keys import DECIMAL
from neumann.storage.query import decoder
from neumann.storage.query.columns import fields_of, quoted
from neumann.storage.query.modeled import Modeled
from neumann.storage.store.view import View
from tests.support.query_state import rows_of, run_with


class Packed(bytes):
    """MessagePack that becomes a part of a row as it is."""


TIMESTAMP = msgpack.Timestamp(1_700_000_000, 123_456_789)
SCALARS = [
    *(None, True, False, 0, 7, -(2**63), 2**63 - 1, 2**63, 2**64 - 1),
    *(7.0, -0.0, 9.5, math.nan, math.inf, Packed(b"\xca\x3d\xcc\xcc\xcd")),  # The last is 0.1 in 32 bits.
    *("", "7", "9.50", "word", "é\0京", Packed(b"\xda\0\x04word"), Packed(b"\xd3" + bytes(7) + b"\x07")),
]
OTHER_VALUES = [
    *(b"", b"word", b"\xff", TIMESTAMP, msgpack.Timestamp(2**40), msgpack.ExtType(5, b"word")),
    *([], [TIMESTAMP], {"a": 1}, {1: 2, b"a": 3}, reduce(lambda inner, _: [inner], range(200), [])),
]
NAMES = ["a", "b", 'quo"te', "back\\slash", "tab\t\x01", "é京", "__class__", "value"]
"""The fields that the statements name."""
OTHER_NAMES = ["A", "B", "old", "", "key", "_key", "time", 0, 1, None, 1.5, b"a", TIMESTAMP]
NOT_UTF_8 = Packed(b"\xa2\xff\xfe")

STATEMENTS = [
    "SELECT {x} FROM t",
    "SELECT key, {x}, typeof({x}), {y}, typeof({y}) FROM t ORDER BY key DESC",
    "SELECT {x}, count(*), max({y}) FROM t GROUP BY 1",
    "SELECT key FROM t WHERE {x} = '7' OR {y} > 8",
    "SELECT {y} FROM t WHERE {x} = 'word'",
    "SELECT {x} FROM t WHERE {y} IS NULL LIMIT 2",
    "SELECT key, coalesce({x}, 'none') FROM t ORDER BY {y}, key",
    "SELECT l.key, r.{y} FROM t l JOIN t r ON l.{x} = r.{x}",
    "SELECT A, b FROM t WHERE A = '7' OR b = '7'",
    "SELECT _key, {x} FROM t",
]
MODELS = [
    Modeled(),
    Modeled(aliases=("old",)),
    Modeled(default=7),
    Modeled(DECIMAL),
    Modeled(is_computed=True),
    Modeled(aliases=("old",), is_computed=True, is_recorded=True),
]


def pack_row(pairs):
    parts = (part if isinstance(part, Packed) else pack_value(part) for pair in pairs for part in pair)
    return msgpack.Packer().pack_map_header(len(pairs)) + b"".join(parts)


def random_row(rng, names, scalars):
    """Return a packed row. Most have each of the `names`, with one of the `scalars`."""
    if rng.random() < 0.05:
        return pack_value(rng.choice([None, 7, "word", b"a", [7, 7], TIMESTAMP]))

    pairs = [(name, rng.choice(scalars)) for name in names if rng.random() < 0.9]
    for _ in range(rng.randrange(3)):
        name = rng.choice(names if rng.random() < 0.3 else NAMES + OTHER_NAMES)
        pairs.append((name, rng.choice(SCALARS + OTHER_VALUES)))
    rng.shuffle(pairs)
    return pack_row(pairs)


def view_of(rows):
    return View({row_key("t", f"{number:04}"): (row, 1, 1) for number, row in enumerate(rows)}, (), ())


def outcome(view, sql, modeled):
    """Return the result or the refusal as text, in which 7 differs from 7.0."""
    try:
        return repr(run_with(view, sql, modeled=modeled))
    except BadInput as error:
        return f"refused: {error} {error.detail}"


@pytest.fixture
def no_row_is_exempt(monkeypatch):
    """Make a decoder try every row, also the first ones and those after a miss."""
    monkeypatch.setattr(decoder, "_WHOLE_AT_FIRST", 0)
    monkeypatch.setattr(decoder, "_WHOLE_AFTER_MISS", 0)


def test_a_row_is_decoded_whole_or_has_the_same_named_fields(no_row_is_exempt):
    rng = random.Random(1)
    partial_rows = 0
    for _ in range(2000):
        names = rng.sample(NAMES, rng.randint(1, 2))
        packed = random_row(rng, names, SCALARS)
        whole = fields_of(packed)

        decoded = decoder.RowDecoder(names).decode(packed)

        if repr(decoded) != repr(whole):
            partial_rows += 1
            assert repr([decoded[name] for name in names]) == repr([whole[name] for name in names]), packed
    assert partial_rows > 200


@pytest.mark.integration
@pytest.mark.parametrize("statement", STATEMENTS)
def test_a_statement_has_the_same_outcome_on_both_paths(no_row_is_exempt, monkeypatch, statement):
    rng = random.Random(statement)
    outcomes = []
    for _ in range(12):
        x, y = ("a", "b") if "{y}" not in statement and rng.random() < 0.7 else rng.sample(NAMES, 2)
        scalars = rng.sample(SCALARS, 3)
        view = view_of(random_row(rng, [x, y], scalars) for _ in range(10))
        sql = statement.format(x=quoted(x), y=quoted(y))
        modeled = {"t": {x: rng.choice(MODELS)}}

        with monkeypatch.context() as patch:
            patch.setattr(decoder, "_WHOLE_AT_FIRST", math.inf)
            outcomes.append(outcome(view, sql, modeled))

        assert outcome(view, sql, modeled) == outcomes[-1], (sql, modeled)
    assert not all(text.startswith("refused") for text in outcomes)


@pytest.mark.parametrize("pair", [("b", NOT_UTF_8), (NOT_UTF_8, 1), ("b", Packed(b"\x91" + NOT_UTF_8))])
def test_no_stored_row_has_invalid_text(pair):
    """A scan would not notice it in a field that it skips."""
    with pytest.raises(BadInput):
        validation.check(encode_put("t", "1", pack_row([("a", 1), pair])), Limits())


def test_invalid_text_in_a_named_field_fails_on_both_paths(no_row_is_exempt):
    packed = pack_row([("a", NOT_UTF_8)])

    with pytest.raises(UnicodeDecodeError):
        fields_of(packed)
    with pytest.raises(UnicodeDecodeError):
        decoder.RowDecoder(["a"]).decode(packed)


def test_a_long_scan_skips_other_fields_also_after_a_miss():
    """The last row shows it, because its other field cannot be decoded."""
    usual = [pack_value({"a": 1})] * 300
    view = view_of([*usual, pack_value({}), *usual, pack_row([("a", 1), ("b", NOT_UTF_8)])])

    assert rows_of(view, "SELECT sum(a) FROM t") == [(2 * len(usual) + 1,)]
