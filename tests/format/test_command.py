"""Commands (the encoded writes of clients) are either refused with BadInput, or can be read back.

A command is the MessagePack array [op, table, key, condition, session, serial, value], where `value` is
itself MessagePack. A batch's value is a list of [op, table, key, condition, value].

From strategies.py: `packed` encodes a value, `plain` draws any MessagePack value, `rubbish` draws arbitrary
bytes, and `nested(n)` is n arrays inside each other.
"""

import json
from types import NoneType
from typing import Any

import msgpack
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from neumann.errors import BadInput, NeumannError, TooLarge
from neumann.format import command, limits, validation, values
from neumann.format.command import Limits
from tests.format import strategies
from tests.format.strategies import nested, packed

NIL = b"\xc0"  # the packed value None
NOT_MSGPACK = b"\xc1"  # the one byte that MessagePack never uses
ARRAY_OF_ONE = b"\xdd\x00\x00\x00\x01"  # how the body of a log frame with one command begins

SMALL_LIMITS = Limits(key_bytes_max=40, value_bytes_max=200, batch_rows_max=3)
names = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1, max_size=8)
packed_values = strategies.plain.map(packed).filter(lambda data: len(data) <= SMALL_LIMITS.value_bytes_max)
conditions = st.one_of(
    st.none(),
    st.just((command.ABSENT,)),
    st.tuples(st.just(command.REVISION), strategies.u64),
    st.tuples(st.just(command.VALUE), st.binary(max_size=20)),
)
row_ops = st.one_of(
    st.tuples(st.just(command.PUT), names, names, conditions, packed_values),
    st.tuples(st.just(command.DELETE), names, names, conditions, st.none()),
    st.tuples(st.just(command.CHECK), names, names, conditions.filter(lambda c: c is not None), st.none()),
)


def is_accepted(data: bytes) -> bool:
    """Return whether validation accepts these bytes. A refusal must be BadInput, with a short message."""
    try:
        validation.check(data, SMALL_LIMITS)
    except NeumannError as error:
        assert isinstance(error, BadInput)
        assert len(str(error)) < 400
        return False
    return True


# --- round trips --------------------------------------------------------------------------------------


@pytest.mark.integration
@settings(deadline=None, max_examples=30)
@given(table=names, key=names, value=packed_values, condition=conditions)
def test_single_rows(table: str, key: str, value: bytes, condition: tuple[object, ...] | None) -> None:
    put = validation.check(command.encode_put(table, key, value, condition), SMALL_LIMITS)
    assert put == (command.PUT, table, key, condition, 0, 0, value)

    delete = validation.check(command.encode_delete(table, key, condition), SMALL_LIMITS)
    assert delete == (command.DELETE, table, key, condition, 0, 0, None)

    row = command.row_key(table, key)
    assert command.split_row_key(row) == (table, key)
    assert row < command.table_end(table)


@settings(deadline=None, max_examples=30)
@given(ops=st.lists(row_ops, min_size=1, max_size=3))
def test_batches(ops: list[Any]) -> None:
    checked = validation.check(command.encode_batch(ops), SMALL_LIMITS)
    assert checked == (command.BATCH, "", "", None, 0, 0, tuple(ops))


@pytest.mark.integration
@given(rows=st.lists(st.tuples(names, names), max_size=8))
def test_the_order_of_addresses_is_that_of_table_and_key(rows: list[tuple[str, str]]) -> None:
    assert sorted(rows) == sorted(rows, key=lambda row: command.row_key(*row))


@settings(deadline=None, max_examples=30)
@given(value=strategies.plain)
def test_values(value: Any) -> None:
    data = command.pack_value(value)
    assert command.unpack_value(data) == value
    assert command.unpack_value(values.from_json(values.to_json(data))) == value


# --- refusals -----------------------------------------------------------------------------------------


@settings(deadline=None, max_examples=60)
@given(data=strategies.rubbish)
def test_any_bytes_are_a_refusal(data: bytes) -> None:
    assert not is_accepted(data)


@pytest.mark.integration
@settings(deadline=None, max_examples=60)
@given(replacements=st.dictionaries(st.integers(0, 6), strategies.plain, min_size=1))
# Random replacements are rarely valid, so try a valid one, and a wrong type in each field alone.
@example(replacements={2: "another key"})
@example(replacements={0: True})
@example(replacements={1: 7})
@example(replacements={2: 7})
@example(replacements={3: "absent"})
@example(replacements={4: 0.0})
@example(replacements={5: 0.0})
@example(replacements={6: "not packed"})
def test_a_field_of_anything_else(replacements: dict[int, Any]) -> None:
    """A put with replaced fields is refused, or is read from a frame unchanged and with the right types."""
    fields: list[Any] = [command.PUT, "t", "k", None, 0, 0, NIL]
    assert is_accepted(packed(fields))

    for position, replacement in replacements.items():
        fields[position] = replacement

    if not is_accepted(packed(fields)):
        return

    commands = command.decode_body(ARRAY_OF_ONE + packed(fields))
    assert commands is not None
    assert packed(commands) == packed([fields])

    op, table, key, condition, session, serial, value = commands[0]
    assert [type(field) for field in (op, table, key, session, serial)] == [int, str, str, int, int]
    assert condition is None or type(condition) is tuple

    value_types = {command.PUT: bytes, command.DELETE: NoneType, command.BATCH: tuple, command.OPEN: NoneType}
    assert type(value) is value_types[op]


def assert_is_a_well_formed_batch(data: bytes) -> None:
    """Check that an accepted batch is read from a frame unchanged, and that its operations can be applied."""
    commands = command.decode_body(ARRAY_OF_ONE + data)
    assert commands is not None
    assert packed(commands) == packed([strategies.unpacked(data)])

    [(code, *_, operations)] = commands
    assert code == command.BATCH
    assert operations
    value_types = {command.PUT: bytes, command.DELETE: NoneType, command.CHECK: NoneType}
    for op, table, key, condition, value in operations:
        assert [type(field) for field in (op, table, key)] == [int, str, str]
        assert condition is None or type(condition) is tuple
        assert type(value) is value_types[op]
        if op == command.PUT:
            command.unpack_value(value)  # raises unless it is one MessagePack value


@pytest.mark.integration
@settings(deadline=None, max_examples=60)
@given(replacements=st.dictionaries(st.integers(0, 4), strategies.plain, min_size=1))
# Random replacements are rarely valid, so try a valid one, and a wrong type in each field alone.
@example(replacements={2: "another key"})
@example(replacements={0: True})
@example(replacements={1: 7})
@example(replacements={2: 7})
@example(replacements={3: "absent"})
@example(replacements={4: "not packed"})
def test_an_operation_of_anything_else(replacements: dict[int, Any]) -> None:
    """A batch whose operation has replaced fields is refused, or is still well formed."""
    fields: list[Any] = [command.PUT, "t", "k", None, NIL]
    for position, replacement in replacements.items():
        fields[position] = replacement
    batch = packed([command.BATCH, "", "", None, 0, 0, [fields]])

    if is_accepted(batch):
        assert_is_a_well_formed_batch(batch)


@settings(deadline=None, max_examples=30)
@given(data=st.data())
def test_every_flipped_bit_of_a_command(data: st.DataObject) -> None:
    """A command has no checksum of its own, so a changed batch is refused, or is still well formed."""
    ops: list[Any] = data.draw(st.lists(row_ops, min_size=1, max_size=2))
    raw = bytearray(command.encode_batch(ops))

    assert is_accepted(bytes(raw))

    offset = data.draw(st.integers(0, len(raw) - 1))
    bit = data.draw(st.integers(0, 7))
    raw[offset] ^= 1 << bit

    if is_accepted(bytes(raw)):
        assert_is_a_well_formed_batch(bytes(raw))


@pytest.mark.parametrize("depth", [10, 300, 500, 900, 1023, 5000])
@pytest.mark.parametrize("position", range(7))
def test_a_field_that_is_nested_deeply(position: int, depth: int) -> None:
    """Bug: building the error message raised RecursionError. The arrays are joined by hand."""
    array_of_1, array_of_5, array_of_7 = b"\x91", b"\x95", b"\x97"

    # In a field of a put.
    fields = [packed(part) for part in (command.PUT, "t", "k", None, 0, 0, NIL)]
    fields[position] = nested(depth)
    assert not is_accepted(array_of_7 + b"".join(fields))

    # In a field of a batch's operation.
    row = [packed(part) for part in (command.PUT, "t", "k", None, NIL)]
    row[position % 5] = nested(depth)
    batch = b"".join(packed(part) for part in (command.BATCH, "", "", None, 0, 0))
    assert not is_accepted(array_of_7 + batch + array_of_1 + array_of_5 + b"".join(row))


@pytest.mark.parametrize("depth", [300, 500, 900, 1023, 5000])
def test_a_value_that_is_nested_deeply(depth: int) -> None:
    """Values of up to 1,023 levels are accepted, and any accepted one can be shown as JSON."""
    put = command.encode_put("t", "k", nested(depth))
    try:
        validation.check(put, Limits(value_bytes_max=10_000))
    except BadInput:
        assert depth > 1023
    else:
        json.dumps(values.to_json(nested(depth)))


@pytest.mark.parametrize(
    ("data", "error"),
    [
        pytest.param(command.encode_put("t", "k" * 41, NIL), TooLarge, id="long key"),
        pytest.param(command.encode_put("t", "ü" * 21, NIL), TooLarge, id="key counted in bytes"),
        pytest.param(command.encode_put("t", "k", packed("v" * 200)), TooLarge, id="large value"),
        pytest.param(command.encode_put("t" * 256, "k", NIL), BadInput, id="long table name"),
        pytest.param(
            command.encode_batch([(command.PUT, "t", str(n), None, NIL) for n in range(4)]),
            TooLarge,
            id="too many operations",
        ),
        pytest.param(bytes(limits.COMMAND_BYTES_MAX + 1), TooLarge, id="large command"),
        pytest.param(command.encode_put("", "k", NIL), BadInput, id="empty table name"),
        pytest.param(command.encode_put("t", "", NIL), BadInput, id="empty key"),
        pytest.param(command.encode_put("t\0", "k", NIL), BadInput, id="NUL in table name"),
        pytest.param(command.encode_put("t", "k\0", NIL), BadInput, id="NUL in key"),
        pytest.param(command.encode_put("t", "k", NOT_MSGPACK), BadInput, id="undecodable value"),
        pytest.param(command.encode_put("t", "k", NIL + NIL), BadInput, id="two values"),
        pytest.param(command.encode_put("t", "k", b""), BadInput, id="empty value"),
        pytest.param(command.encode_batch([]), BadInput, id="empty batch"),
        pytest.param(
            command.encode_batch([(command.CHECK, "t", "k", None, None)]),
            BadInput,
            id="check without condition",
        ),
        pytest.param(
            command.encode_batch([(command.BATCH, "t", "k", None, None)]), BadInput, id="batch in a batch"
        ),
        pytest.param(packed([True, "t", "k", None, 0, 0, NIL]), BadInput, id="op is a bool"),
        pytest.param(packed([command.PUT, "t", "k", None, 1, 0, NIL]), BadInput, id="session without serial"),
        pytest.param(packed([command.PUT, "t", "k", None, 0, 1, NIL]), BadInput, id="serial without session"),
        pytest.param(packed([command.PUT, "t", "k", None, -1, 1, NIL]), BadInput, id="negative session"),
        pytest.param(packed([command.PUT, "t", "k", None, 1, -1, NIL]), BadInput, id="negative serial"),
        pytest.param(packed([command.PUT, "t", "k", None, True, 1, NIL]), BadInput, id="session is a bool"),
        pytest.param(packed([command.PUT, "t", "k", None, 0, False, NIL]), BadInput, id="serial is a bool"),
        pytest.param(packed([command.OPEN, "t", "", None, 0, 0, None]), BadInput, id="open with a table"),
        pytest.param(packed([command.OPEN, "", "", None, 1, 1, None]), BadInput, id="open in a session"),
        pytest.param(packed([command.OPEN, "", "", [1], 0, 0, None]), BadInput, id="open with a condition"),
        pytest.param(packed([command.OPEN, "", "", None, 0, 0, NIL]), BadInput, id="open with a value"),
        pytest.param(packed([command.DELETE, "t", "k", None, 0, 0, NIL]), BadInput, id="delete with a value"),
        pytest.param(packed([command.PUT, b"t", "k", None, 0, 0, NIL]), BadInput, id="table name is bytes"),
    ],
)
def test_each_rule(data: bytes, error: type[BadInput]) -> None:
    with pytest.raises(error):
        validation.check(data, SMALL_LIMITS)


@pytest.mark.parametrize("name", ["\ud800", "a\udfff"])
def test_half_of_a_surrogate_pair(name: str) -> None:
    """JSON can spell one, but UTF-8 can't hold it. The encoder failed with an error of its own."""
    assert json.loads('"\\ud800"') == "\ud800"
    batch: list[Any] = [(command.PUT, "t", name, None, NIL)]
    with pytest.raises(BadInput, match="can't be encoded"):
        command.encode_put(name, "k", NIL)
    with pytest.raises(BadInput, match="can't be encoded"):
        command.encode_delete("t", name)
    with pytest.raises(BadInput, match="can't be encoded"):
        command.encode_batch(batch)


@pytest.mark.integration
@settings(deadline=None, max_examples=60)
@given(body=strategies.rubbish)
def test_the_body_of_a_frame_is_decoded_or_none(body: bytes) -> None:
    decoded = command.decode_body(body)
    assert decoded is None or msgpack.unpackb(body, use_list=False, strict_map_key=False) == decoded


def test_a_command_is_put_into_a_session() -> None:
    raw = command.encode_put("t", "k", NIL, (command.REVISION, 7))
    in_session = command.with_session(raw, session=9, serial=2)

    expected = (command.PUT, "t", "k", (command.REVISION, 7), 9, 2, NIL)
    assert validation.check(in_session, SMALL_LIMITS) == expected
    assert validation.check(command.encode_open(), SMALL_LIMITS)[0] == command.OPEN

    # A command that already has a session is refused, and so is anything that is not a command.
    for bad in (in_session, NOT_MSGPACK, packed([1, 2])):
        with pytest.raises(BadInput):
            command.with_session(bad, session=9, serial=3)


# For each field, valid values and values that are just outside its rules.
NEARLY_VALID_PUTS = st.tuples(
    st.sampled_from([command.PUT, command.DELETE, True, 1.0, None]),  # op
    st.sampled_from(["t", "", "\0", "a\0b", "ä", "x" * 255, "x" * 256, b"t", None]),  # table
    st.sampled_from(["k", "", "\0", "ä", "x" * 1024, "x" * 1025, 7]),  # key
    st.sampled_from([None, (1,), 0]),  # condition
    st.sampled_from([0, 1, False, 0.0, None]),  # session
    st.sampled_from([0, 1, False, 0.0, None]),  # serial
    st.sampled_from([b"\x01", b"", b"\xc1", b"\x01\x01", b"\xc4\x08" + b"v" * 8, "v", None]),  # value
)


@pytest.mark.integration
@pytest.mark.parametrize("in_batch", [False, True])
@given(NEARLY_VALID_PUTS, st.sampled_from([Limits(), Limits(value_bytes_max=9), Limits(key_bytes_max=1)]))
def test_the_short_check_of_a_usual_row_accepts_only_what_the_rules_accept(
    in_batch: bool, fields: tuple[Any, ...], node_limits: Limits
) -> None:
    """`_is_usual_row` is a shortcut for common puts. Turning it off must change no outcome."""
    if in_batch:
        op, table, key, condition, _, _, value = fields
        fields = (command.BATCH, "", "", None, 0, 0, [(op, table, key, condition, value)])

    def outcome() -> object:
        try:
            return validation.check(msgpack.packb(fields), node_limits)
        except BadInput as error:
            return str(error)

    with pytest.MonkeyPatch.context() as patch:
        with_shortcut = outcome()
        patch.setattr(validation, "_is_usual_row", lambda *_: False)
        assert with_shortcut == outcome()


def test_the_short_check_takes_a_usual_row() -> None:
    assert validation._is_usual_row("t", "k", b"\x01", Limits())


@pytest.mark.parametrize(
    ("key_bytes", "value_bytes", "setting", "can_be_raised"),
    [
        pytest.param(41, 1, "key_bytes_max", True, id="key above the setting"),
        pytest.param(limits.KEY_BYTES_MAX + 1, 1, "key_bytes_max", False, id="key above any setting"),
        pytest.param(1, 201, "value_bytes_max", True, id="value above the setting"),
        pytest.param(1, limits.VALUE_BYTES_MAX + 1, "value_bytes_max", False, id="value above any setting"),
        pytest.param(
            1, limits.COMMAND_BYTES_MAX + 1, "value_bytes_max", False, id="value above the size of a command"
        ),
    ],
)
def test_a_large_key_or_value_names_its_setting(key_bytes, value_bytes, setting, can_be_raised):
    with pytest.raises(TooLarge) as refusal:
        value = command.pack_value("v" * value_bytes)
        validation.check(command.encode((command.PUT, "t", "k" * key_bytes, None, 0, 0, value)), SMALL_LIMITS)
    assert f"limits.{setting}" in refusal.value.remedy
    assert ("raise" in refusal.value.remedy) == can_be_raised
