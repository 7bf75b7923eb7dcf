"""Blocks, index and footer of a sorted table: round trips, with every bit checked (whole files:
tests/storage/store)."""

from __future__ import annotations

import struct
from array import array

import msgpack
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from neumann.errors import Corrupt, FormatTooNew
from neumann.format import table
from neumann.format.checksum import crc32c
from neumann.format.table import Columns, Footer, Index
from tests.format import strategies
from tests.format.examples import EXAMPLES

WHERE = "/some/table"
EXAMPLE = EXAMPLES["table"]
FOOTER = EXAMPLE.data[-table.FOOTER_BYTES :]
rows = st.lists(
    st.tuples(strategies.text, st.none() | st.binary(max_size=9), strategies.u64, strategies.u64),
    min_size=1,
    max_size=9,
).map(lambda row_list: Columns(*zip(*row_list, strict=True)))


@settings(deadline=None, max_examples=40)
@given(content=rows)
def test_a_block(content: Columns) -> None:
    encoded = table.encode_content(content)
    assert table.decode_rows(table.decode_content(table.encode_block(encoded), WHERE), WHERE) == content


@settings(deadline=None, max_examples=40)
@given(content=rows, repeats=st.sampled_from((1, 20)))
def test_one_row_is_found_as_in_the_decoded_block(content: Columns, repeats: int) -> None:
    """The second length has another header. The oracle is decode_rows."""
    content = Columns(*(column * repeats for column in content))
    encoded = table.encode_content(content)
    whole = table.decode_rows(encoded, WHERE)
    for position, key in enumerate(whole.keys):
        assert table.find_version(encoded, position, key) == whole.version(position)
        assert table.find_version(encoded, position, key + "-") is None
    assert table.find_version(encoded, len(whole.keys), whole.keys[0]) is None


def test_one_row_is_not_found_in_what_is_no_block() -> None:
    """So the caller asks decode_rows, which says what is wrong."""
    good: list[object] = [["a", "b"], [b"1", b"2"], [3, 4], [5, 6]]
    assert table.find_version(msgpack.packb(good), 1, "b") == (b"2", 4, 6)
    for bad in (
        [*good[:3], [5, 6, 7]],
        [good[0], [b"1"], *good[2:]],
        good[:3],
        [good[0], 1, 2, 3],
        7,
        {},
        [],
    ):
        assert table.find_version(msgpack.packb(bad), 1, "b") is None
        with pytest.raises(Corrupt):
            table.decode_rows(msgpack.packb(bad), WHERE)


def _index_columns(blocks: list[tuple[str, int, int]]) -> tuple[tuple[str, ...], array[int], array[int]]:
    keys, ends, row_ends = zip(*blocks, strict=True)
    return keys, array("Q", ends), array("Q", row_ends)


@settings(deadline=None, max_examples=40)
@given(
    index=st.lists(st.tuples(strategies.text, strategies.u64, strategies.u64), min_size=1).map(
        lambda blocks: Index(*_index_columns(blocks), blocks[-1][0])
    ),
    counts=st.tuples(strategies.u64, strategies.u64, strategies.u64),
    digest=strategies.digests,
)
def test_an_end(index: Index, counts: tuple[int, int, int], digest: bytes) -> None:
    data = table.encode_end(index, *counts, digest)
    footer = table.decode_footer(data[-table.FOOTER_BYTES :], WHERE)
    assert footer == Footer(len(data) - table.FOOTER_BYTES, footer.index_crc, *counts, digest)
    assert table.decode_index(data[: -table.FOOTER_BYTES], footer, WHERE) == index


def test_every_flipped_bit_is_corruption() -> None:
    for offset in range(len(EXAMPLE.data)):
        for bit in range(8):
            changed = bytearray(EXAMPLE.data)
            changed[offset] ^= 1 << bit
            with pytest.raises(Corrupt):
                EXAMPLE.decode(bytes(changed))


def test_every_length_is_corruption() -> None:
    for size in range(len(EXAMPLE.data)):
        with pytest.raises(Corrupt):
            table.decode_footer(EXAMPLE.data[:size][-table.FOOTER_BYTES :], WHERE)


def test_a_later_version_is_distinguished_from_corruption() -> None:
    head, magic = FOOTER[:-12], b"NEUTAB02"
    with pytest.raises(FormatTooNew, match=WHERE):
        table.decode_footer(head + struct.pack("<I", crc32c(head + magic)) + magic, WHERE)


@settings(deadline=None, max_examples=60)
@given(content=strategies.rubbish)
@example(content=b"\x94\x01\x00\x00\x00")
@example(content=b"\x94\x91\x01\x91\x00\x91\x00\x92\x00\x00")
def test_no_rows_under_a_good_checksum(content: bytes) -> None:
    try:
        decoded = table.decode_rows(table.decode_content(table.encode_block(content), WHERE), WHERE)
    except Corrupt as error:
        assert WHERE in error.message
    else:
        assert len({len(column) for column in decoded}) == 1, "four columns all the same"


@settings(deadline=None, max_examples=60)
@given(content=strategies.rubbish)
@example(content=b"\x94\x01\x00\x00\x00")
@example(content=b"\x94\x91\x00\x91\x00\x91\x00\x00")
@example(content=b"\x94\x91\xa0\x91\x00\x91\xff\xa0")
@example(content=b"\x94\x90\x90\x90\xa0")
def test_no_index_under_a_good_checksum(content: bytes) -> None:
    footer = Footer(len(content), crc32c(content), 0, 0, 0, bytes(32))
    try:
        decoded = table.decode_index(content, footer, WHERE)
    except Corrupt as error:
        assert WHERE in error.message
    else:
        assert {*map(type, decoded.first_keys)} == {str}, "an index all the same"


@pytest.mark.integration
def test_each_fingerprint_is_one_character_at_the_position_of_its_row():
    """So many rows have nearly every print, and pairs that UTF-16 would join."""
    rows = [f"t\0{number}" for number in range(200_000)]
    assert list(table.searchable(table.fingerprints_of(rows))) == list(map(table.fingerprint_of, rows))
