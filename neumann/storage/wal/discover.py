"""Reads the log's directory at startup, and finds how far the log can be followed. Changes nothing.

recover.py acts on the result. The terms are:

    segment    one file of the log: a header, and then frames (checksummed runs of entries)
    seal       the frame that ends a segment
    point      the end of a frame: its index, its term, and a checksum of the whole log up to there
    manifest   the list of the store's table files, which hold all writes up to the manifest's point
    sync mark  a record of the point, file and offset up to which the log is known to be durable

`Finder.find` follows the chain of segments from the oldest file. If the chain breaks at or before the newest
manifest's point, nothing is lost that counts for a vote. The search then resumes after the corruption: at a
later segment that leads to that point, or else in the middle of a file, exactly at that point. The skipped
files stay as they are, for node/replica/repair.py.

The sync mark may name a position after corruption. `Finder.find_end_after_mark` then finds out how far the
log once reached.
"""

from __future__ import annotations

import posixpath
import struct
from collections.abc import Iterator
from typing import NamedTuple

from neumann.env.files import read_file
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt, WrongHistory
from neumann.format import frame as frame_format
from neumann.format import names
from neumann.format import segment as segment_format
from neumann.format.frame import CorruptFrame, Frame, FrameHeader, Kind
from neumann.format.ids import LogPoint, Timeline
from neumann.format.node_files import SyncMark
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader
from neumann.storage.wal.scan import Scan, scan, used_bytes
from neumann.storage.wal.segment import Segment, is_seal

_CHAIN = struct.Struct("<I")
_PARENT_OFFSET = 8
_NO_BODIES = (1 << 64) - 1


class LogFiles(NamedTuple):
    """Where the segments of one log are, and the cluster and the timeline that they belong to."""

    disk: Disk
    directory: str
    cluster_id: bytes
    timeline: Timeline


class Expected(NamedTuple):
    """The positions that the log must reach at startup.

    Attributes:
        manifest_point: The point of the store's newest manifest.
        durable_index: Entries up to here were once durable, wherever the sync mark is.
    """

    mark: SyncMark
    manifest_point: LogPoint
    durable_index: int = 0


class SegmentPath(NamedTuple):
    """One segment file of this log."""

    first_index: int
    path: str


class SegmentChain:
    """Consecutive readable segments, and what was found before and after them.

    Attributes:
        headers: The headers of the good frames in `segments`.
        configurations: Those of the frames that hold a membership configuration.
        stop_reason: What was found in place of the next frame, for error messages.
        stop_path: The file in which that was found.
        corrupt_frame: The header of the frame there, if only its body is bad.
        torn: The bytes after the last good frame in its file, without trailing zeros.
        files_before: The files that were skipped because of corruption. They stay on disk.
        files_after: The segments that do not continue the chain.
        empty_files: The files that a crash left without content.
        rebuilt_headers: (path, bytes to write) for each segment whose corrupt header was rebuilt.
    """

    def __init__(self) -> None:
        self.segments: list[Segment] = []
        self.headers: list[FrameHeader] = []
        self.configurations: list[Frame] = []
        self.stop_reason = "there is no segment"
        self.stop_path = ""
        self.corrupt_frame: FrameHeader | None = None
        self.torn = b""
        self.files_after: list[str] = []
        self.empty_files: list[str] = []
        self.files_before: list[str] = []
        self.rebuilt_headers: list[tuple[str, bytes]] = []

    @property
    def end(self) -> LogPoint:
        """The end of the last frame."""
        tail = self.segments[-1]
        return tail.point(len(tail.last_indexes))


class Finder:
    """Searches the segment files of one log. A file's *number* is its position in `listing`."""

    def __init__(self, files: LogFiles, listing: list[SegmentPath], expected: Expected) -> None:
        self._files = files
        self._listing = listing
        self._mark, self._manifest_point, _ = expected

    def find(self) -> SegmentChain:
        """Return a chain that reaches the manifest's index, or else the chain from the oldest file.

        Raises WrongHistory if a segment belongs to another cluster or timeline.
        """
        listing, wanted = self._listing, self._manifest_point.index
        first = self._follow(0)
        chain, start = first, 0
        while not chain.segments or chain.end.index < wanted:
            following = start + max(1, len(chain.segments))
            if following < len(listing) and listing[following].first_index <= wanted + 1:
                start = following
                chain = self._follow(start)
            else:
                return self._resume_at_manifest() or first
        chain.files_before = [path for _, path in listing[:start]]
        return chain

    def find_end_after_mark(self) -> LogPoint | None:
        """Return where the frames after the sync mark end, or None if its file may have lost them."""
        mark = self._mark
        point = LogPoint(mark.index, mark.term, mark.chain)
        if mark.clean:
            return point  # An orderly stop left nothing after the mark.

        number = next((n for n, entry in enumerate(self._listing) if entry[0] == mark.segment_first), None)
        if number is None:
            return None
        data = self._read(self._listing[number].path)
        if isinstance(data, Corrupt) or len(data) < mark.offset or not _stands_before(data, mark):
            return None

        head = self._segment_from(number, data, point, mark.offset)
        return self._follow(number, head).end if head is not None else point

    def _resume_at_manifest(self) -> SegmentChain | None:
        """Start a chain at the manifest's point, in the middle of the file that holds it.

        Returns None if the point is not found, or if nothing shows whether the file continues after it.
        """
        point = self._manifest_point
        number = sum(entry.first_index <= point.index for entry in self._listing) - 1
        if number < 0:
            return None
        data = self._read(self._listing[number].path)
        if isinstance(data, Corrupt):
            return None

        offset = _offset_of(data, point)
        mark = self._mark
        if offset is None and (mark.index, mark.term, mark.chain) == point and len(data) >= mark.offset:
            is_here = mark.segment_first == self._listing[number].first_index
            offset = mark.offset if is_here else None
        head = self._segment_from(number, data, point, offset) if offset is not None else None
        if head is None:
            return None
        chain = self._follow(number, head)
        chain.files_before = [path for _, path in self._listing[:number]]
        return chain

    def _segment_from(self, number: int, data: bytes, point: LogPoint, offset: int) -> Segment | None:
        """Return an empty Segment for the rest of a file, after the durable `point` that ends at `offset`.

        Returns None if the file ends there, as a sealed one does, but nothing shows whether it was sealed.
        That is never guessed: on every other node, a frame after a seal would be in another file.
        """
        first_index, path = self._listing[number]
        head, sealed = Segment(path, point, first_index, offset), _is_seal(data, point)
        if sealed is None and any(
            entry.first_index == point.index + 1 for entry in self._listing[number + 1 :]
        ):
            sealed = True
        if sealed is None and len(data) == offset:
            return None
        head.closed = sealed is True
        return head

    def _follow(self, start: int, head: Segment | None = None) -> SegmentChain:
        """Read segments from file number `start` on, for as long as each continues the previous one.

        With `head`, start there, in the middle of the first file, instead of at that file's header.
        """
        chain, listing = SegmentChain(), self._listing
        for number in range(start, len(listing)):
            first_index, path = listing[number]
            data = self._read(path)
            if isinstance(data, Corrupt):
                chain.stop_reason, chain.stop_path = data.message, path
                chain.files_after = [entry.path for entry in listing[number:]]
                break
            if number == len(listing) - 1 and not used_bytes(data):
                chain.empty_files.append(path)
                break
            segment, head = head, None
            if segment is None:
                expected = chain.end if chain.segments else None
                previous = self._check_header(chain, first_index, path, data, expected)
                if previous is None:
                    chain.files_after = [entry.path for entry in listing[number:]]
                    break
                segment = Segment(path, previous)
            self._add_segment(chain, segment, data)
            if not segment.closed or chain.torn:
                chain.files_after = [entry.path for entry in listing[number + 1 :] if self._is_used(entry)]
                chain.empty_files = [
                    entry.path for entry in listing[number + 1 :] if not self._is_used(entry)
                ]
                break
        return chain

    def _is_used(self, entry: SegmentPath) -> bool:
        """Return False only for the newest file, if it holds nothing but zeros."""
        if entry != self._listing[-1]:
            return True
        data = self._read(entry.path)
        return isinstance(data, Corrupt) or used_bytes(data) > 0

    def _read(self, path: str) -> bytes | Corrupt:
        """Return the file's bytes, or the error, because the log may be usable without this file."""
        try:
            return read_file(self._files.disk, path)
        except Corrupt as error:
            return error

    def _check_header(
        self, chain: SegmentChain, first_index: int, path: str, data: bytes, expected: LogPoint | None
    ) -> LogPoint | None:
        """Return the point that a file continues, or None, with the reason in `chain`, if it does not fit."""
        try:
            header = segment_format.decode_header(data, path)
        except Corrupt as error:
            point = self._manifest_point
            if expected is None and point.index + 1 == first_index:
                expected = point
            known = expected is not None and expected.index + 1 == first_index
            if known and first_index <= self._mark.segment_first and len(data) >= SEGMENT_HEADER_BYTES:
                assert expected is not None
                made = SegmentHeader(*self._files[2:], first_index, *expected[1:])
                chain.rebuilt_headers.append((path, segment_format.encode_header(made)))
                return expected
            chain.stop_reason, chain.stop_path = error.message, path
            return None

        _, _, cluster_id, timeline = self._files
        if (header.cluster_id, header.timeline) != (cluster_id, timeline):
            raise WrongHistory(
                f"{path} is of cluster {header.cluster_id.hex()}, timeline {header.timeline}; this node is "
                f"of cluster {cluster_id.hex()}, timeline {timeline}",
                remedy="move that file out of the data directory",
            )

        continues = expected is None or header.previous == expected
        if header.first_index != first_index or not continues:
            chain.stop_path = chain.stop_path or path
            return None
        return header.previous

    def _add_segment(self, chain: SegmentChain, segment: Segment, data: bytes) -> None:
        """Scan the frames of `data` into `segment`, and make that segment the end of `chain`."""
        time_ns = chain.headers[-1].time_ns if chain.headers else 0
        result = scan(data, segment, time_ns, self._manifest_point.index)
        chain.segments.append(segment)
        chain.headers.extend(result.headers)
        chain.configurations.extend(_configurations(result, data))
        chain.stop_reason, chain.stop_path, chain.corrupt_frame = result.why, segment.path, result.corrupt
        end = segment.end_bytes
        chain.torn = data[end : end + result.bytes_after]


def list_segments(files: LogFiles) -> tuple[list[SegmentPath], list[str]]:
    """Return the segments of this timeline, oldest first, and the paths of those of other timelines."""
    listing, strays = [], []
    for name in files.disk.list(files.directory):
        parsed = names.parse_segment(name)
        path = posixpath.join(files.directory, name)
        if parsed is not None and parsed[0] == files.timeline:
            listing.append(SegmentPath(parsed[1], path))
        elif parsed is not None:
            strays.append(path)
    return listing, strays


def _configurations(result: Scan, data: bytes) -> list[Frame]:
    return list(frame_format.walk(data, result.segment.start_bytes, result.headers, Kind.CONFIGURATION))


def _stands_before(data: bytes, mark: SyncMark) -> bool:
    """Whether a frame, or the segment's header, shows that the file once reached the mark's position."""
    if mark.offset == SEGMENT_HEADER_BYTES:
        return used_bytes(data[: mark.offset]) > 0
    return _offset_of(data, LogPoint(mark.index, mark.term, mark.chain)) == mark.offset


def _offset_of(data: bytes, point: LogPoint) -> int | None:
    """The offset where the frame that ends at `point` ends: from its listing header or from the next frame's."""
    for offset, header in _headers_at(data, point):
        return offset + header.frame_bytes if header.end == point else offset
    return None


def _is_seal(data: bytes, point: LogPoint) -> bool | None:
    """Whether the frame that ends at `point` is a seal; None if it is corrupt and no frame follows it."""
    for offset, header in _headers_at(data, point):
        if header.end != point or header.kind is not Kind.MARKER:
            return False
        try:
            return is_seal(frame_format.decode(data, offset))
        except CorruptFrame:
            continue
    return None


def _headers_at(data: bytes, point: LogPoint) -> Iterator[tuple[int, FrameHeader]]:
    """(offset, header) of the frame that ends at `point` and of the next one, if their headers are good."""
    chain = _CHAIN.pack(point.chain)
    at = data.find(chain)
    while at >= 0:
        for offset in (at, at - _PARENT_OFFSET):
            if offset < SEGMENT_HEADER_BYTES:
                continue
            try:
                header = frame_format.decode_header(data, offset)
            except CorruptFrame:
                continue
            is_next = (header.first_index, header.parent) == (point.index + 1, point.chain)
            if (offset == at and header.end == point) or (offset != at and is_next):
                yield offset, header
        at = data.find(chain, at + 1)
