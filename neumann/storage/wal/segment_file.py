"""A segment file from elsewhere, an archive or a peer: what is in it, and how it ends.

Such a file may be anything: a copy that was cut short, an open segment with its zeros, or a corrupt one.
Corruption is returned as a value, because the frames before it may be all that the caller needs.
"""

from __future__ import annotations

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
from neumann.storage.wal.scan import scan as scan_frames
from neumann.storage.wal.scan import used_bytes
from neumann.storage.wal.segment import Segment

SEAL_BYTES_MAX = 512
"""No marker's frame is longer."""
_SECTOR_BYTES = 512
_ALL_BODIES, _NO_BODIES = 0, (1 << 64) - 1


class End(Enum):
    """How a segment file ends. OPEN: preallocated zeros follow, as in the newest segment of a live log,
    or it is a part that may still grow. BROKEN: the file is cut short or corrupt."""

    SEALED = "sealed"
    OPEN = "open"
    BROKEN = "broken"


class RestorePoint(NamedTuple):
    """A marker with a name."""

    name: str
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused here
    time_ns: int


class Seal(NamedTuple):
    """What the marker at the end of a segment records about time: the log time there, the median of the
    voters' clocks, and how wrong the log time may be. The last two are 0 at feature level 1."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused here
    time_ns: int
    clock_ns: int
    error_ns: int


class SegmentScan(NamedTuple):
    """A segment file, read from the start to its end or to the first corruption.

    `last` is the end of the last good frame, or the header's previous point if there is none. `entries`
    counts client entries. The times are 0 without frames. `ended_ns` is the time at which the timeline ended,
    None if it did not end here. `corruption` describes the problem, with file, offset and
    index; it is "" for a sealed segment.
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
    """False if it has no configuration entry. A repository's header cache does not record that."""


def scan_segment(data: bytes, where: str, *, bodies: bool, may_be_open: bool = False) -> SegmentScan:
    """Read the bytes of a segment file. With `bodies`, check the bodies' checksums too, and not only the
    headers. `may_be_open`: of a node's own log, whose last file ends with its last frame after a crash.

    Corrupt or FormatTooNew if not even the file's header is readable.
    """
    if not data:
        raise Corrupt(f"{where}: the file is empty")
    header = segment_format.decode_header(data, where)
    scanned = scan_frames(data, Segment(where, header.previous), 0, _ALL_BODIES if bodies else _NO_BODIES)
    segment, frames = scanned.segment, scanned.headers
    last = segment.point(len(frames))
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
        header,
        last,
        frames[0].time_ns if frames else 0,
        frames[-1].time_ns if frames else 0,
        sum(f.last_index - f.first_index + 1 for f in frames if f.kind is Kind.DATA),
        end,
        corruption,
        tuple(_restore_points(data, frames)),
        next((frame.time_ns for frame in frames if frame.kind is Kind.ENDED), None),
        seal_in(data[-SEAL_BYTES_MAX:]) if end is End.SEALED else None,
        any(frame.kind is Kind.CONFIGURATION for frame in frames),
    )


def scan_part(data: bytes, where: str) -> SegmentScan:
    """Read every byte of a part. It is OPEN if it ends as an interrupted append leaves it: inside a frame, or
    with zeros from a sector boundary on. Any other fault makes it BROKEN."""
    scanned = scan_segment(data, where, bodies=True, may_be_open=True)
    if scanned.end is End.BROKEN:
        written = data[: -(-used_bytes(data) // _SECTOR_BYTES) * _SECTOR_BYTES]
        try:
            frame_format.decode(written, intact_frames(data, where).bytes)
        except CorruptFrame as error:
            if error.what == "short":
                return scanned._replace(end=End.OPEN)
    return scanned


def seal_frame(end: bytes) -> Frame | None:
    """The frame of the marker that ends a sealed segment, from the last SEAL_BYTES_MAX bytes of its file."""
    for offset in range(len(end) - HEADER_BYTES - 1, -1, -1):
        body_bytes = int.from_bytes(end[offset + 12 : offset + 16], "little")
        if offset + HEADER_BYTES + body_bytes == len(end):
            with contextlib.suppress(CorruptFrame):
                frame = frame_format.decode(end, offset)
                return frame if frame.header.kind is Kind.MARKER else None
    return None


def seal_in(end: bytes) -> Seal | None:
    """What that marker records, or None."""
    frame = seal_frame(end)
    if frame is None or not isinstance(marker := special_format.decode(frame), Marker):
        return None
    time_ns = frame.header.time_ns
    return Seal(frame.header.last_index, time_ns, marker.clock_ns, marker.time_error_ns(time_ns))


class IntactPrefix(NamedTuple):
    """The good frames at the start of a file. `bytes`: their size with the header. `sealed`: by a seal."""

    header: SegmentHeader
    last: LogPoint
    bytes: int
    sealed: bool


def intact_frames(data: bytes, where: str) -> IntactPrefix:
    """The good part of a segment file that may be cut short or still being written; checks every byte.
    Corrupt or FormatTooNew if not even its header is readable."""
    header = segment_format.decode_header(data, where)
    segment = scan_frames(data, Segment(where, header.previous), 0, _ALL_BODIES).segment
    return IntactPrefix(header, segment.point(len(segment.lasts)), segment.end_bytes, segment.closed)


def headers_of(data: bytes, where: str) -> list[FrameHeader]:
    """The headers of a segment file's good frames. Does not check the bodies."""
    header = segment_format.decode_header(data, where)
    return scan_frames(data, Segment(where, header.previous), 0, _NO_BODIES).headers


def configurations_of(data: bytes, where: str, through_index: int | None = None) -> list[Configuration]:
    """The configurations in a segment file's good frames, in order; Corrupt without a good header."""
    entries = configuration_entries(data, where)
    return [entry for header, entry in entries if through_index is None or header.last_index <= through_index]


def configuration_entries(data: bytes, where: str) -> list[tuple[FrameHeader, Configuration]]:
    """As `configurations_of`, each with the header of its frame."""
    specials = _specials(data, headers_of(data, where), Kind.CONFIGURATION)
    return [(header, entry) for header, entry in specials if isinstance(entry, Configuration)]


def _restore_points(data: bytes, frames: list[FrameHeader]) -> list[RestorePoint]:
    return [
        RestorePoint(marker.name, header.last_index, header.time_ns)
        for header, marker in _specials(data, frames, Kind.MARKER)
        if isinstance(marker, Marker) and marker.name
    ]


def _specials(
    data: bytes, frames: Sequence[FrameHeader], kind: Kind
) -> Iterator[tuple[FrameHeader, special_format.Special | None]]:
    """The special entries of one kind, each with its frame's header; None for one that can't be decoded."""
    for frame in frame_format.walk(data, SEGMENT_HEADER_BYTES, frames, kind):
        yield frame.header, special_format.decode(frame)
