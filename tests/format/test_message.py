"""Peer messages and RPC: the network may send anything, and only our own errors may come up."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from neumann.errors import BadInput, Corrupt, NeumannError, NotFound, all_error_classes
from neumann.format import limits, message, rpc
from neumann.format.message import Append, Envelope
from tests.format import strategies
from tests.format.examples import EXAMPLES, FRAMES
from tests.format.strategies import nested, packed, unpacked

APPEND = EXAMPLES["append"]
_KINDS = ("vote_request", "vote_reply", "append", "append_reply", "snapshot_offer")
MESSAGES = [EXAMPLES[name] for name in _KINDS]


def decoded(data: bytes) -> Envelope | None:
    """The message, or None if it is refused; nothing else may happen."""
    try:
        envelope = message.decode(data)
    except NeumannError as error:
        assert isinstance(error, BadInput | Corrupt)
        assert len(str(error)) < 400
        return None
    assert message.encode(envelope, _frames(envelope)) == message.encode(
        message.decode(data), _frames(envelope)
    )
    return envelope


def _frames(envelope: Envelope) -> bytes:
    run = envelope.message.frames if isinstance(envelope.message, Append) else ()
    return b"".join(one.data for one in run)


@settings(deadline=None, max_examples=40)
@given(envelope=strategies.envelopes)
def test_round_trip(envelope: Envelope) -> None:
    assert message.decode(message.encode(envelope)) == envelope


@pytest.mark.parametrize("count", [1, 2, 3])
def test_an_append_carries_frames(count: int) -> None:
    run = FRAMES[3 - count :]
    first = run[0].header
    wanted = Append(2, first.first_index - 1, 1, first.parent, 0, 1, run[-1].header.last_index, run)
    sent = APPEND.value._replace(message=wanted)
    assert message.decode(message.encode(sent, b"".join(one.data for one in run))) == sent


@pytest.mark.parametrize("example", MESSAGES, ids=_KINDS)
def test_every_flipped_bit(example: Any) -> None:
    """TCP's checksum is weak, so other values of the right types may arrive. Frames have checksums."""
    for offset in range(len(example.data)):
        for bit in range(8):
            changed = bytearray(example.data)
            changed[offset] ^= 1 << bit
            envelope = decoded(bytes(changed))
            if envelope is not None and isinstance(envelope.message, Append):
                assert envelope.message.frames == example.value.message.frames


@pytest.mark.parametrize("example", MESSAGES, ids=_KINDS)
def test_every_length(example: Any) -> None:
    for size in range(len(example.data)):
        assert decoded(example.data[:size]) is None
    assert decoded(example.data + b"\0") is None


@settings(deadline=None, max_examples=60)
@given(data=strategies.rubbish)
def test_any_bytes(data: bytes) -> None:
    assert decoded(data) is None


@pytest.mark.integration
@settings(deadline=None, max_examples=100)
@given(data=st.data())
def test_a_field_of_anything_else(data: st.DataObject) -> None:
    """If `frames` was a number, this ended in a TypeError; a term that was text ended in one in the core."""
    example = data.draw(st.sampled_from(MESSAGES))
    fields = unpacked(example.data)
    position = data.draw(st.integers(0, 8))
    if position in (6, 7) and isinstance(fields[position], list) and data.draw(st.booleans()):
        inner = data.draw(st.integers(0, len(fields[position]) - 1))
        was = fields[position][inner]
        new = fields[position][inner] = data.draw(strategies.plain)
    else:
        was = fields[position]
        new = fields[position] = data.draw(strategies.plain)
    envelope = decoded(packed(fields))
    if type(new) is not type(was):
        assert envelope is None or (position == 7 and new is None)
    if type(new) is int and new < 0:
        assert envelope is None


@pytest.mark.parametrize("depth", [400, 1000, 5000])
@pytest.mark.parametrize("position", range(9))
def test_a_field_that_is_nested_deeply(position: int, depth: int) -> None:
    fields = [packed(part) for part in unpacked(APPEND.data)]
    fields[position] = nested(depth)
    assert decoded(b"\x99" + b"".join(fields)) is None


@pytest.mark.parametrize(
    "change",
    [
        {"prev_chain": 1},
        {"prev_index": 0},
        {"last_index": 4},
        {"last_index": 1},
    ],
)
def test_frames_that_do_not_continue_from_prev(change: dict[str, int]) -> None:
    sent = APPEND.value._replace(message=APPEND.value.message._replace(**change))
    with pytest.raises(Corrupt, match="frames of an append"):
        message.decode(message.encode(sent, FRAMES[1].data))


def test_frames_where_none_belong() -> None:
    timeout_now = EXAMPLES["timeout_now"].value
    assert message.decode(message.encode(timeout_now)) == timeout_now
    with pytest.raises(BadInput):
        message.decode(message.encode(timeout_now, FRAMES[0].data))
    with pytest.raises(Corrupt, match="frames of an append"):
        message.decode(message.encode(APPEND.value))


# --- RPC ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("code", sorted(all_error_classes()))
def test_errors_there_and_back(code: str) -> None:
    error = all_error_classes()[code]("what is wrong", remedy="what to do", detail={"leader": "n1"})
    unpacker = rpc.new_unpacker()
    unpacker.feed(rpc.pack(rpc.error_to_wire(error)))
    (plain,) = unpacker
    restored = rpc.error_from_wire(plain)
    assert type(restored) is type(error)
    assert (restored.message, restored.remedy, restored.detail) == (error.message, error.remedy, error.detail)


@pytest.mark.integration
@settings(deadline=None, max_examples=60)
@given(plain=strategies.plain)
def test_a_wire_error_of_another_shape(plain: Any) -> None:
    assert isinstance(rpc.error_from_wire(plain), NeumannError)


@pytest.mark.parametrize("depth", [300, 1000])
def test_an_error_that_is_nested_deeply(depth: int) -> None:
    """The error message for it ended in a RecursionError."""
    deep: Any = None
    for _ in range(depth):
        deep = (deep,)
    responses: list[Any] = [deep, (deep, "text", {}), ("not_found", deep, {})]
    responses.append(("not_found", "text", {"remedy": deep}))
    for plain in responses:
        assert len(str(rpc.error_from_wire(plain))) < 400
    assert isinstance(rpc.error_from_wire(("not_found", "text", {"x": deep})), NotFound)


@pytest.mark.integration
@settings(deadline=None, max_examples=40)
@given(sent=st.lists(strategies.plain, max_size=4), cut=st.integers(1, 9))
def test_a_stream_in_pieces(sent: list[Any], cut: int) -> None:
    data = b"".join(map(rpc.pack, sent))
    unpacker, messages = rpc.new_unpacker(), []
    for start in range(0, len(data), cut):
        unpacker.feed(data[start : start + cut])
        messages += list(unpacker)
    assert list(map(packed, messages)) == list(map(packed, sent))


def test_a_stream_has_a_limit() -> None:
    unpacker = rpc.new_unpacker()
    piece = bytes(limits.RPC_MESSAGE_BYTES_MAX // 4)
    unpacker.feed(b"\xc6\xff\xff\xff\xff")
    with pytest.raises((ValueError, msgpack.BufferFull)):
        list(unpacker)
        for _ in range(5):
            unpacker.feed(piece)
