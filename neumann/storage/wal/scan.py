"""Parses one segment file of the log, up to the first bytes that are not a valid next frame.

A *frame* is a run of entries, with a header and a body. A *marker* is a control frame, and a *seal* is a
marker that ends its segment. This module only measures and describes what follows the last good frame.
classify.py and the callers decide what that means.
"""

from typing import NamedTuple

from neumann.format import frame as frame_format
from neumann.format.checksum import crc32c
from neumann.format.frame import HEADER_BYTES, CorruptFrame, Frame, FrameHeader, Kind
from neumann.storage.wal.segment import Segment, is_seal

# Values for the `bodies_after` of `scan`.
ALL_BODIES = 0
NO_BODIES = (1 << 64) - 1

_PIECE_BYTES = 1024 * 1024
_ZEROS = bytes(_PIECE_BYTES)


class FrameScan(NamedTuple):
    """The good frames of a segment, which end at `segment.end_bytes`, and what follows them.

    Attributes:
        why: What was found in place of the next frame, for error messages.
        corrupt: The header of that frame, if only its body is corrupt.
        bytes_after: How many bytes follow the last good frame, without trailing zeros.
    """

    segment: Segment
    headers: list[FrameHeader]
    why: str
    corrupt: FrameHeader | None
    bytes_after: int


def scan(data: bytes, segment: Segment, time_ns: int = 0, bodies_after: int = ALL_BODIES) -> FrameScan:
    """Fill `segment` with the good frames of its file.

    Args:
        data: The whole file. The scan begins at `segment.start_bytes`.
        segment: An empty segment. If it is already closed, it gets no frames.
        time_ns: The time of the preceding frame.
        bodies_after: Check only the bodies of markers, and of frames that end after this index.
    """
    assert not segment.last_indexes and len(data) >= segment.start_bytes
    headers: list[FrameHeader] = []
    decode_header = frame_format.decode_header
    last_index, term, chain = segment.previous
    offset = segment.start_bytes
    why = "a seal, which ends a segment"  # unless the loop breaks
    corrupt = None
    is_closed = segment.closed

    while not is_closed:
        # The header must be valid, and continue the previous frame.
        try:
            header = decode_header(data, offset)
        except CorruptFrame as error:
            why = error.message
            break
        if header.parent != chain or header.first_index != last_index + 1:
            why = f"the frame at offset {offset} does not continue the frame before it"
            break
        if header.term < term or header.time_ns <= time_ns:
            why = f"the frame at offset {offset} goes back in term or time"
            break

        # The body must be complete, and match its checksum.
        last_index = header.last_index
        end = offset + HEADER_BYTES + header.body_bytes
        if end > len(data):
            why = f"entries {header.first_index}..{last_index} at offset {offset} are cut short"
            corrupt = header
            break
        is_marker = header.kind is Kind.MARKER
        checks_body = is_marker or last_index > bodies_after
        if checks_body and crc32c(data[offset + HEADER_BYTES : end]) != header.body_crc:
            why = f"entries {header.first_index}..{last_index} at offset {offset} fail their checksum"
            corrupt = header
            break

        headers.append(header)
        is_closed = is_marker and is_seal(Frame(header, data[offset:end]))
        term, chain, time_ns = header.term, header.chain, header.time_ns
        offset = end

    segment.extend(headers)
    segment.closed = is_closed
    return FrameScan(segment, headers, why, corrupt, max(0, used_bytes(data) - segment.end_bytes))


def used_bytes(data: bytes) -> int:
    """Return the length of `data` without the zeros at its end."""
    # A preallocated file may end in megabytes of zeros, so skip whole pieces first.
    end = len(data)
    while end >= _PIECE_BYTES and data[end - _PIECE_BYTES : end] == _ZEROS:
        end -= _PIECE_BYTES
    start = max(0, end - _PIECE_BYTES)
    return start + len(data[start:end].rstrip(b"\0"))
