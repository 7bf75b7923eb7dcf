"""Inspects a log segment that comes from an archive or a peer: what it contains, and how it ends.

A segment is a header followed by *frames*, which are checksummed runs of entries. A *marker* is a control
frame, and a complete segment ends with a marker called its *seal*. A *part* is an archived piece of a segment
that was still open.

Such a file may be cut short, may end in preallocated zeros, or may be corrupt. Corruption after the header is
returned as a value, because the frames before it may be all that the caller needs. In each function, `data`
is the file's content, and `where` names the file in messages.
"""

import contextlib
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from neumann.errors import Corrupt
from neumann.format import frame as frame_format
from neumann.format import segment as segment_format
from neumann.format import special as special_format
from neumann.format.frame import HEADER_BYTES, CorruptFrame, Frame, FrameHeader, Kind
from neumann.format.ids import Configuration, LogPoint
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader
from neumann.format.special import Marker
from neumann.storage.wal.scan import ALL_BODIES, NO_BODIES, FrameScan, scan, used_bytes
from neumann.storage.wal.segment import Segment

SEAL_BYTES_MAX = 512
"""An upper bound on the size of a marker's frame."""
_SECTOR_BYTES = 512
_BODY_SIZE_OFFSET = 12
"""Where a frame's header stores the size of its body, in four bytes."""


class End(Enum):
    """How a segment file ends.

    Attributes:
        SEALED: With a seal.
        OPEN: With preallocated zeros, like the newest segment of a live log; or it is a part that may still
            grow.
        BROKEN: The file is cut short or corrupt.
    """

    SEALED = "sealed"
    OPEN = "open"
    BROKEN = "broken"


class RestorePoint(NamedTuple):
    """A marker with a name."""

    name: str
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused here
    time_ns: int


class Seal(NamedTuple):
    """The times that a segment's seal records.

    Attributes:
        time_ns: The log's time at the seal.
        clock_ns: The median of the voters' clocks, or 0 at feature level 1.
        error_ns: How wrong the log's time may be, or 0 at feature level 1.
    """

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused here
    time_ns: int
    clock_ns: int
    error_ns: int


class SegmentScan(NamedTuple):
    """A summary of a segment file, up to its end or to the first corruption.

    Attributes:
        last: The end of the last good frame, or the header's previous point if there is none.
        first_time_ns: The time of the first frame. Like `last_time_ns`, it is 0 without frames.
        entries: The number of client entries.
        corruption: Why the segment is not sealed, with file, offset and index; "" if it is sealed.
        ended_ns: When the timeline ended, or None if it did not end in this segment.
        may_change_members: False if the segment is known to have no configuration entry. A repository's
            header cache does not record that.
    """

    header: SegmentHeader
    last: LogPoint
    first_time_ns: int
    last_time_ns: int
    entries: int
    end: End
    corruption: str
    points: tuple[RestorePoint, ...]
    ended_ns: int | None
    seal: Seal | None
    may_change_members: bool = True


def scan_segment(data: bytes, where: str, *, bodies: bool, may_be_open: bool = False) -> SegmentScan:
    """Summarize a segment file. Raises Corrupt or FormatTooNew if its header is unreadable.

    With `bodies`, check the checksums of the frames' bodies as well as their headers. With `may_be_open`, an
    unsealed file that ends exactly at a frame is OPEN. The last file of a node's own log does so after a
    crash.
    """
    if not data:
        raise Corrupt(f"{where}: the file is empty")

    header, scanned = _scan_file(data, where, ALL_BODIES if bodies else NO_BODIES)
    segment, frames = scanned.segment, scanned.headers
    last = segment.end

    location = f"{where}, offset {segment.end_bytes}, index {last.index + 1}"
    if scanned.bytes_after:
        end, corruption = End.BROKEN, f"{location}: {scanned.why}"
    elif segment.closed:
        end, corruption = End.SEALED, ""
    elif len(data) > segment.end_bytes or may_be_open:
        end, corruption = End.OPEN, f"{location}: it ends in zeros, so it is still open or has lost its seal"
    else:
        end, corruption = End.BROKEN, f"{location}: it ends here and is not sealed, so it is a part of a file"

    return SegmentScan(
        header=header,
        last=last,
        first_time_ns=frames[0].time_ns if frames else 0,
        last_time_ns=frames[-1].time_ns if frames else 0,
        entries=sum(frame.last_index - frame.first_index + 1 for frame in frames if frame.kind is Kind.DATA),
        end=end,
        corruption=corruption,
        points=tuple(_restore_points(data, frames)),
        ended_ns=next((frame.time_ns for frame in frames if frame.kind is Kind.ENDED), None),
        seal=seal_in(data[-SEAL_BYTES_MAX:]) if end is End.SEALED else None,
        may_change_members=any(frame.kind is Kind.CONFIGURATION for frame in frames),
    )


def scan_part(data: bytes, where: str) -> SegmentScan:
    """Summarize a part, and check every byte.

    It is OPEN if it ends as an interrupted append leaves it: inside a frame, or with zeros from a sector
    boundary on. Any other fault makes it BROKEN.
    """
    scanned = scan_segment(data, where, bodies=True, may_be_open=True)
    if scanned.end is End.BROKEN and _has_torn_append(data, where):
        return scanned._replace(end=End.OPEN)
    return scanned


def _has_torn_append(data: bytes, where: str) -> bool:
    """Return whether the first bad frame is merely incomplete, once trailing sectors of zeros are removed."""
    used_sectors = (used_bytes(data) + _SECTOR_BYTES - 1) // _SECTOR_BYTES
    written = data[: used_sectors * _SECTOR_BYTES]
    try:
        frame_format.decode(written, intact_frames(data, where).bytes)
    except CorruptFrame as error:
        return error.what == "short"
    return False


def seal_frame(end: bytes) -> Frame | None:
    """Return the marker that ends a sealed segment, or None.

    `end` is the last SEAL_BYTES_MAX bytes of the file.
    """
    # Search backwards for a header whose frame would end exactly at the end of the file.
    for offset in range(len(end) - HEADER_BYTES - 1, -1, -1):
        size_offset = offset + _BODY_SIZE_OFFSET
        body_bytes = int.from_bytes(end[size_offset : size_offset + 4], "little")
        if offset + HEADER_BYTES + body_bytes == len(end):
            with contextlib.suppress(CorruptFrame):
                frame = frame_format.decode(end, offset)
                return frame if frame.header.kind is Kind.MARKER else None
    return None


def seal_in(end: bytes) -> Seal | None:
    """Decode the marker that `seal_frame` finds in the same bytes, or return None."""
    frame = seal_frame(end)
    if frame is None or not isinstance(marker := special_format.decode(frame), Marker):
        return None
    time_ns = frame.header.time_ns
    return Seal(frame.header.last_index, time_ns, marker.clock_ns, marker.time_error_ns(time_ns))


class IntactPrefix(NamedTuple):
    """The good frames at the start of a file.

    Attributes:
        last: The point in the log at which they end.
        bytes: Their size, including the file's header.
        sealed: Whether the last one is a seal.
    """

    header: SegmentHeader
    last: LogPoint
    bytes: int
    sealed: bool


def intact_frames(data: bytes, where: str) -> IntactPrefix:
    """Find the good prefix of a file that may be cut short or still being written. Check every byte.

    Raises Corrupt or FormatTooNew if the file's header is unreadable.
    """
    header, scanned = _scan_file(data, where, ALL_BODIES)
    segment = scanned.segment
    return IntactPrefix(header, segment.end, segment.end_bytes, segment.closed)


def headers_of(data: bytes, where: str) -> list[FrameHeader]:
    """Return the headers of a file's good frames. Only the bodies of markers are checked."""
    _, scanned = _scan_file(data, where, NO_BODIES)
    return scanned.headers


def configurations_of(data: bytes, where: str, through_index: int | None = None) -> list[Configuration]:
    """Return the membership configurations in the good frames, in order. Raises Corrupt for a bad header."""
    entries = configuration_entries(data, where)
    return [entry for header, entry in entries if through_index is None or header.last_index <= through_index]


def configuration_entries(data: bytes, where: str) -> list[tuple[FrameHeader, Configuration]]:
    """Return all configurations like `configurations_of`, each with the header of its frame."""
    specials = _specials(data, headers_of(data, where), Kind.CONFIGURATION)
    return [(header, entry) for header, entry in specials if isinstance(entry, Configuration)]


def _scan_file(data: bytes, where: str, bodies_after: int) -> tuple[SegmentHeader, FrameScan]:
    header = segment_format.decode_header(data, where)
    return header, scan(data, Segment(where, header.previous), bodies_after=bodies_after)


def _restore_points(data: bytes, frames: list[FrameHeader]) -> list[RestorePoint]:
    return [
        RestorePoint(marker.name, header.last_index, header.time_ns)
        for header, marker in _specials(data, frames, Kind.MARKER)
        if isinstance(marker, Marker) and marker.name
    ]


def _specials(
    data: bytes, frames: Sequence[FrameHeader], kind: Kind
) -> Iterator[tuple[FrameHeader, special_format.Special | None]]:
    """Yield the header and the entry of each control frame of one kind. An undecodable entry is None."""
    for frame in frame_format.walk(data, SEGMENT_HEADER_BYTES, frames, kind):
        yield frame.header, special_format.decode(frame)
