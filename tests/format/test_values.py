"""Every stored value survives conversion to JSON, and comes back as the same bytes.

Values are stored as MessagePack. What JSON lacks is shown as an object with a tag, such as {"$bytes":
BASE64}. `to_json` and `from_json` convert between the stored bytes and that form, and `parse` reads JSON
text.
"""

import json
import math
from random import Random
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from neumann.errors import BadInput
from neumann.format import values
from neumann.format.command import pack_value, unpack_value
from tests.support.odd_values import packed_value

_SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(st.characters(exclude_categories=["Cs"]))
    | st.binary(max_size=20)
    | st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=20))
    | st.builds(msgpack.Timestamp, st.integers(0, 2**34), st.integers(0, 10**9 - 1))
)
_KEYS = st.text(st.characters(exclude_categories=["Cs"])) | st.integers(0, 9) | st.binary(max_size=4)
# A user's own keys may look like tags.
_TAGS = st.sampled_from(["$bytes", "$ext", "$map", "$float", "$msgpack", "$other"])
_VALUES = st.recursive(
    _SCALARS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(_KEYS | _TAGS, inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.integration
@given(_VALUES)
def test_there_and_back(value: Any) -> None:
    packed = pack_value(value)
    text = json.dumps(values.to_json(packed), allow_nan=False).encode()
    assert values.from_json(values.parse(text)) == packed


@pytest.mark.parametrize("number", [math.inf, -math.inf, math.nan])
def test_floats_that_json_lacks(number: float) -> None:
    as_json = values.to_json(pack_value(number))
    assert as_json == {"$float": str(number)}
    assert str(msgpack.unpackb(values.from_json(as_json))) == str(number)


@pytest.mark.parametrize(
    "value",
    [
        pytest.param({"$bytes": "not base64!"}, id="invalid base64"),
        pytest.param({"$bytes": 5}, id="bytes from a number"),
        pytest.param({"$float": "many"}, id="invalid float"),
        pytest.param({"$float": []}, id="float from a list"),
        pytest.param({"$ext": [1]}, id="ext without data"),
        pytest.param({"$ext": ["x", ""]}, id="ext code is text"),
        pytest.param({"$ext": [500, ""]}, id="ext code too large"),
        pytest.param({"$ext": [-1, "AAE="]}, id="malformed timestamp"),
        pytest.param({"$map": 5}, id="map from a number"),
        pytest.param({"$map": [[1]]}, id="map entry without value"),
        pytest.param({"$map": [[[1, 2], 3]]}, id="list as map key"),
        pytest.param(2**64, id="integer too large"),
        pytest.param(-(2**63) - 1, id="integer too small"),
        pytest.param("\ud800", id="lone surrogate"),
    ],
)
def test_values_that_can_not_be_stored(value: Any) -> None:
    with pytest.raises(BadInput):
        values.from_json(value)


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"{", id="incomplete"),
        pytest.param(b"NaN", id="NaN"),
        pytest.param(b"[Infinity]", id="Infinity"),
        pytest.param(b"\xff", id="not UTF-8"),
        pytest.param(b"1 2", id="two values"),
        pytest.param(b"9" * 5000, id="too many digits"),
        pytest.param(b"[" * 100_000, id="deep arrays"),
        pytest.param(b'{"a":' * 5000, id="deep objects"),
    ],
)
def test_text_that_is_no_json(text: bytes) -> None:
    with pytest.raises(BadInput) as caught:
        values.parse(text)
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 300


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(b'{"host_id": 9085e20999}', id="hex id read as a huge float"),
        pytest.param(b"[-1e400]", id="overflow"),
        pytest.param(b"1e-999", id="underflow"),
        pytest.param(b"-0.001e-999", id="negative underflow"),
        pytest.param(b'{"a": 1, "b": 2, "a": 3}', id="duplicate key"),
        pytest.param(b'[{"put": {"key": "a"}, "put": {"key": "b"}}]', id="nested duplicate key"),
    ],
)
def test_text_that_would_lose_a_part_of_itself(text: bytes) -> None:
    with pytest.raises(BadInput):
        values.parse(text)


def test_numbers_that_are_small_or_zero_are_kept() -> None:
    text = b"[0.0, -0.0, 0e5, 0.00E-999, 5e-324, 1.7976931348623157e308, 1e5]"
    assert values.parse(text) == [0.0, -0.0, 0.0, 0.0, 5e-324, 1.7976931348623157e308, 1e5]


@pytest.mark.parametrize("levels", [149, 150, 151, 400, 1000])
def test_a_value_that_is_nested_deeply_is_shown(levels: int) -> None:
    """Beyond 150 levels, a value is shown under the tag `$msgpack`.

    Bug: a client in another language may store 1,000 levels. Such a row could not be read over HTTP, and its
    table could not be scanned.
    """
    # Each level is [...], {"k": ...} or {5: ...}. The innermost value is nil.
    for level_prefix in (b"\x91", b"\x81\xa1k", b"\x81\x05"):
        packed = level_prefix * levels + b"\xc0"
        text = json.dumps(values.to_json(packed))

        assert ("$msgpack" in text) == (levels > 150)
        assert values.from_json(values.parse(text.encode())) == packed


def test_deep_nesting_is_refused_and_not_a_crash() -> None:
    deep: Any = 1
    for _ in range(5000):
        deep = [deep]
    with pytest.raises(BadInput):
        values.from_json(deep)


def test_odd_values_have_the_same_json_on_the_fast_path_as_in_a_walk():
    random = Random(1)
    for packed in (packed_value(random) for _ in range(3000)):
        assert json.dumps(values.to_json(packed)) == json.dumps(values.plain(unpack_value(packed))), packed
