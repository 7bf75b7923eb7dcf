"""What an archive has of the log: its segments, its histories, its gaps, and every file that is damaged.

A catalog reads the first bytes of each segment, and a whole segment only for `scan`. `check_log` finds the
gaps from the files themselves, never from a record of what was archived. A missing directory or file is
NotFound. An error in reading is passed on, so "failed" is never taken for "not there".

The archive may be in use. wal-receive removes a part as soon as its segment is whole. So a catalog first
takes the parts into memory, and lists the segments after that.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import NamedTuple

from neumann.backends.prefetch import Prefetcher
from neumann.env.doors import Disk, Files
from neumann.env.files import read_file, size_of
from neumann.errors import (
    ArchiveGap,
    BeyondArchive,
    Corrupt,
    FormatTooNew,
    NeumannError,
    NotFound,
    WrongHistory,
)
from neumann.format import frame as frame_format
from neumann.format import history as history_format
from neumann.format import names
from neumann.format import segment as segment_format
from neumann.format.frame import HEADER_BYTES, FrameDamaged, FrameHeader
from neumann.format.history import History
from neumann.format.ids import LogPoint, Timeline
from neumann.format.names import Paths
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.snapshot.segment_file import (
    SEAL_BYTES_MAX,
    End,
    Seal,
    SegmentScan,
    headers_of,
    scan_segment,
    seal_in,
)
from neumann.store.manifests import load_newest

_Begin = tuple[bytes, int]
"""(first bytes, size) of a segment's file."""


class SegmentFile(NamedTuple):
    """A segment file, known by its name and first bytes. `first_time_ns` is 0 if it has no frame."""

    path: str
    cluster_id: bytes
    timeline: Timeline
    first_index: int
    previous: LogPoint
    first_time_ns: int
    bytes: int


class KnownSegment(NamedTuple):
    """A sealed segment whose headers somebody has read before, and the size that its file had."""

    bytes: int
    scan: SegmentScan


class LogPart(NamedTuple):
    """The entries after_index+1 .. through_index of a segment. `number` is the stretch of the line of history
    that they are on (timelines.py)."""

    segment: SegmentFile
    number: int
    after_index: int
    through_index: int


class Problem(NamedTuple):
    """A file that can't be used, or not all of it, and why. `first_index` is from its name, or 0."""

    path: str
    timeline: Timeline
    first_index: int
    error: NeumannError


class Catalog:
    """One archive directory; "" is an archive without a log.

    `tail` is the log directory of a stopped node, or "". Its segments fill in where the archive has none, and
    its newest segment counts although it is open. Its entries may never have been committed. Those in a
    partial segment from wal-receive were committed. `prefetcher` may fetch files before they are read. A
    `known` segment is not read for its headers if it still has its size.

    `files` are in the order of timeline and index. `histories` has each timeline that a history file or
    `add_history` names. `is_empty`: the directory has no segment, good or damaged.
    """

    def __init__(
        self,
        disk: Files,
        directory: str,
        tail: str = "",
        prefetcher: Prefetcher | None = None,
        known: Iterable[KnownSegment] = (),
    ) -> None:
        self.directory = directory
        self.tail = tail
        self.files: list[SegmentFile] = []
        self.histories: dict[Timeline, History] = {}
        self.problems: list[Problem] = []
        self.unknown: list[str] = []
        self.retired: set[Timeline] = set()
        self._disk = disk
        self._prefetcher = prefetcher or Prefetcher(disk)
        self._scans: dict[tuple[str, bool], SegmentScan] = {}
        self._last_indexes: dict[str, int] = {}
        self._by_timeline: dict[Timeline, list[SegmentFile]] = {}
        listed = disk.list(directory) if directory else []
        self._parts = self._read_parts(listed)
        if self._parts:
            listed = disk.list(directory)
        for name in listed:
            self._look_at(name)
        archived = list(filter(None, map(names.parse_segment, listed)))
        self.is_empty = not archived and not self._parts
        self._look_at_segments(directory, self._take_known(archived, known))
        good = {(segment.timeline, segment.first_index) for segment in self.files}
        in_tail = map(names.parse_segment, disk.list(tail) if tail else ())
        self._look_at_segments(tail, (parsed for parsed in in_tail if parsed not in good))
        self._sort()
        for path, data in self._parts.items():
            self._look_at_part(path, data)
        self._sort()

    def add_history(self, history: History) -> None:
        """Add the timeline of a manifest's history, and all its ancestors."""
        for count in range(1, len(history.records) + 1):
            part = History(history.cluster_id, history.records[:count])
            known = self.histories.setdefault(part.timeline, part)
            if known != part:
                raise WrongHistory(
                    f"two different histories of timeline {part.timeline}",
                    remedy="keep the files of one cluster",
                )

    def is_tail(self, segment: SegmentFile) -> bool:
        """Whether the file is in a node's own log, and not in the archive."""
        return bool(self.tail) and segment.path.startswith(f"{self.tail}/")

    def is_partial(self, segment: SegmentFile) -> bool:
        """Whether the segment may still grow. Then it is not damage that it has no end."""
        is_open = self.is_tail(segment) and self.scan(segment, bodies=False).end is End.OPEN
        return is_open or segment.path.endswith(names.PART)

    def cluster_ids(self) -> set[bytes]:
        """The clusters of all segments and histories."""
        return {h.cluster_id for h in self.files} | {h.cluster_id for h in self.histories.values()}

    def keep_only(self, cluster_id: bytes) -> None:
        """Forget the files of all other clusters."""
        strange = {timeline for timeline, h in self.histories.items() if h.cluster_id != cluster_id}
        self.files = [segment for segment in self.files if segment.cluster_id == cluster_id]
        self.histories = {t: h for t, h in self.histories.items() if t not in strange}
        self.problems = [problem for problem in self.problems if problem.timeline not in strange]
        self._sort()

    def segments(self, timeline: Timeline) -> Sequence[SegmentFile]:
        """The segments of one timeline, in order."""
        return self._by_timeline.get(timeline, ())

    def last_to_begin(self, timeline: Timeline, index: int) -> SegmentFile | None:
        """The last segment that begins at this index or before it."""
        segments = self.segments(timeline)
        count = bisect_right(segments, index, key=lambda segment: segment.first_index)
        return segments[count - 1] if count else None

    def scan(self, segment: SegmentFile, *, bodies: bool) -> SegmentScan:
        """Read a whole segment, once. With `bodies` every byte is checked, otherwise the headers of
        frames."""
        known = self._known(segment, bodies)
        if known is None:
            is_own = bool(self.tail) and segment.path.startswith(f"{self.tail}/")
            known = scan_segment(self.read(segment), segment.path, bodies=bodies, may_be_open=is_own)
            self._scans[segment.path, bodies] = known
        return known

    def _known(self, segment: SegmentFile, bodies: bool) -> SegmentScan | None:
        return self._scans.get((segment.path, True)) or self._scans.get((segment.path, bodies))

    def prefetch(self, segments: Iterable[SegmentFile]) -> None:
        """These segments are probably read next."""
        self._prefetcher.announce((one.path, one.bytes) for one in segments if one.path not in self._parts)

    def prefetch_scans(self, segments: Iterable[SegmentFile], *, bodies: bool) -> None:
        """These segments are probably scanned next. Those that were scanned are not read again."""
        self.prefetch(segment for segment in segments if self._known(segment, bodies) is None)

    def read(self, segment: SegmentFile) -> bytes:
        """The segment's bytes."""
        return self._parts.get(segment.path) or self._prefetcher.read(segment.path)

    def headers(self, segment: SegmentFile) -> list[FrameHeader]:
        """The headers of a segment's good frames."""
        return headers_of(self.read(segment), segment.path)

    def seals(self, timeline: Timeline, index: int = 0) -> Iterator[Seal]:
        """The markers that end the timeline's segments, from the last one before `index` on. Reads only the
        ends of the files, and only of those that were not scanned."""
        segments = self.segments(timeline)
        wanted = segments[max(0, sum(one.first_index <= index for one in segments) - 2) :]
        seals = {one.path: scan.seal for one in wanted if (scan := self._known(one, False)) and scan.seal}
        seals_of_parts = {path: seal_in(data[-SEAL_BYTES_MAX:]) for path, data in self._parts.items()}
        found = seals | seals_of_parts
        unread = [one.path for one in wanted if one.path not in found]
        found.update(zip(unread, map(seal_in, self._prefetcher.each(_read_end, unread)), strict=True))
        return filter(None, (found[one.path] for one in wanted))

    def problem_at(self, timeline: Timeline, index: int) -> Problem | None:
        """The damaged file of this timeline that begins at `index`, according to its name."""
        return next((p for p in self.problems if p.timeline == timeline and p.first_index == index), None)

    def _look_at(self, name: str) -> None:
        path = f"{self.directory}/{name}"
        if (timeline := names.parse_history(name)) is not None:
            self._look_at_history(path, timeline)
        elif (timeline := names.parse_retired(name)) is not None:
            self.retired.add(timeline)
        elif names.parse_segment(name) is None and names.parse_part(name) is None:
            self.unknown.append(name)

    def _sort(self) -> None:
        self.files.sort(key=lambda segment: (segment.timeline, segment.first_index))
        self._by_timeline = {}
        for segment in self.files:
            self._by_timeline.setdefault(segment.timeline, []).append(segment)

    def _take_known(
        self, archived: Iterable[tuple[Timeline, int]], known: Iterable[KnownSegment]
    ) -> list[tuple[Timeline, int]]:
        """Add the known segments, and return the others. A remote listing has told the sizes already."""
        others = dict.fromkeys(archived)
        for size, scan in known:
            header = scan.header
            begin = header.timeline, header.first_index
            path = f"{self.directory}/{names.segment_name(*begin)}"
            if begin in others and size_of(self._disk, path) == size:
                del others[begin]
                self._scans[path, False] = scan
                self.files.append(
                    SegmentFile(path, header.cluster_id, *begin, header.previous, scan.first_time_ns, size)
                )
        return list(others)

    def _read_parts(self, listed: Iterable[str]) -> dict[str, bytes]:
        paths = [f"{self.directory}/{name}" for name in listed if names.parse_part(name)]
        read = sorted(
            zip(paths, self._prefetcher.each(_read_part, paths), strict=True), key=lambda p: len(p[1])
        )
        # Several shutdowns may have archived the same open segment. The longest part includes the others.
        longest = {names.parse_part(path.rpartition("/")[2]): (path, data) for path, data in read}
        return dict(sorted(longest.values()))

    def _is_in_segment(self, timeline: Timeline, index: int) -> bool:
        """Whether a whole segment has this entry. Then a part that begins there was left by wal-receive."""
        segment = self.last_to_begin(timeline, index)
        if segment is None or segment.first_index == index:
            return segment is not None
        if segment.path not in self._last_indexes:
            seal = seal_in(_read_end(self._disk, segment.path))
            self._last_indexes[segment.path] = seal.index if seal else 0
        return self._last_indexes[segment.path] >= index

    def _look_at_part(self, path: str, data: bytes) -> None:
        name = path.rpartition("/")[2]
        begin = names.parse_part(name)
        assert begin is not None
        if self._is_in_segment(*begin):
            return
        try:
            self.files.append(_decode_head((data, len(data)), path, *begin))
        except (Corrupt, FormatTooNew):  # wal-receive was killed before it wrote the header
            self.unknown.append(name)

    def _look_at_segments(self, directory: str, parsed: Iterable[tuple[Timeline, int] | None]) -> None:
        wanted = {f"{directory}/{names.segment_name(*one)}": one for one in parsed if one is not None}
        begins = self._prefetcher.each(_read_begin, wanted)
        for path, (timeline, first_index), begin in zip(wanted, wanted.values(), begins, strict=True):
            try:
                self.files.append(_decode_head(begin, path, timeline, first_index))
            except (Corrupt, FormatTooNew) as error:
                self.problems.append(Problem(path, timeline, first_index, error))

    def _look_at_history(self, path: str, timeline: Timeline) -> None:
        try:
            found = history_format.decode(read_file(self._disk, path), path)
            if found.timeline != timeline:
                raise Corrupt(f"{path}: is the history of {found.timeline}")
        except (Corrupt, FormatTooNew) as error:
            self.problems.append(Problem(path, timeline, 0, error))
            return
        self.add_history(found)


def _read_begin(disk: Files, path: str) -> _Begin | Corrupt:
    """Returns Corrupt for what is not a file, so that the others are still read."""
    try:
        file = disk.open(path)
    except Corrupt as error:
        return error
    try:
        return file.pread(SEGMENT_HEADER_BYTES + HEADER_BYTES, 0), file.size()
    finally:
        file.close()


def _read_part(disk: Files, path: str) -> bytes:
    """b"" for a part that has become a segment since the listing, and for what can't be a part."""
    try:
        return read_file(disk, path)
    except (FileNotFoundError, Corrupt):
        return b""


def _read_end(disk: Files, path: str) -> bytes:
    file = disk.open(path)
    try:
        return file.pread(SEAL_BYTES_MAX, max(0, file.size() - SEAL_BYTES_MAX))
    finally:
        file.close()


def _decode_head(begin: _Begin | Corrupt, path: str, timeline: Timeline, first_index: int) -> SegmentFile:
    if isinstance(begin, Corrupt):
        raise begin
    data, size = begin
    if not size:
        raise Corrupt(f"{path}: the file is empty")
    header = segment_format.decode_header(data, path)
    if (header.timeline, header.first_index) != (timeline, first_index):
        raise Corrupt(
            f"{path}: is segment {names.segment_name(header.timeline, header.first_index)} under another name"
        )
    try:
        first_time_ns = frame_format.decode_header(data, SEGMENT_HEADER_BYTES).time_ns
    except FrameDamaged:
        first_time_ns = 0
    return SegmentFile(path, header.cluster_id, timeline, first_index, header.previous, first_time_ns, size)


def describe_gap(timeline: Timeline, first_index: int, last_index: int) -> str:
    """One line for entries that are missing from the archive."""
    if last_index < first_index:
        return f"timeline {timeline}: the log does not continue at index {first_index}: another history"
    return f"timeline {timeline}: entries {first_index}..{last_index} are missing from the archive"


def describe_lost_log(directory: str, snapshot_id: str) -> str:
    """One line for a place without any log, although the snapshot's cluster archived its log. "" for a place
    without snapshots."""
    if not snapshot_id:
        return f"{directory} holds no log and no snapshot: nothing can be restored from it"
    return f"{directory} holds no log, though the cluster of snapshot {snapshot_id} archived its log"


def restore_points(
    catalog: Catalog, segments: Sequence[SegmentFile]
) -> list[tuple[SegmentFile, str, int, int]]:
    """(segment, name, index, time) of every restore point in these segments."""
    return [
        (segment, point.name, point.index, point.time_ns)
        for segment in segments
        for point in catalog.scan(segment, bodies=False).points
    ]


class LogRange(NamedTuple):
    """Consecutive segments of one timeline, without a gap."""

    timeline: Timeline
    first_index: int
    last_index: int
    first_time_ns: int
    last_time_ns: int
    files: int
    bytes: int
    entries: int


class LogCheck(NamedTuple):
    """`ranges` are in order. `wrong` has an error for each gap, damaged file and file of another cluster.
    `files_read` counts the files that were read to the last byte."""

    ranges: list[LogRange]
    wrong: list[NeumannError]
    files_read: int


def check_log(catalog: Catalog, *, bodies: bool, since_ns: int = 0) -> LogCheck:
    """Check the whole archive. With `bodies`, every byte of segments that are newer than `since_ns`."""
    ranges: list[LogRange] = []
    wrong: list[NeumannError] = [problem.error for problem in catalog.problems]
    wrong += _foreign_files(catalog)
    last: LogPoint | None = None
    files_read = 0
    for segment, following in zip_longest(catalog.files, catalog.files[1:]):
        is_old = following is not None and ends_before(segment, following, since_ns)
        files_read += bodies and not is_old
        read = catalog.scan(segment, bodies=bodies and not is_old)
        if read.end is not End.SEALED and not catalog.is_partial(segment):
            wrong.append(Corrupt(read.damage))
        times = read.first_time_ns, read.last_time_ns
        run = LogRange(
            segment.timeline, segment.first_index, read.last.index, *times, 1, segment.bytes, read.entries
        )
        before = ranges[-1] if ranges and ranges[-1].timeline == segment.timeline else None
        # During a change of leader, the old one may write a few frames that the new one's part repeats.
        overlaps = (
            last is not None and segment.path.endswith(names.PART) and segment.first_index <= last.index
        )
        if before is not None and (last == segment.previous or overlaps):
            ranges[-1] = _join(before, run)
        else:
            if before is not None:
                wrong.append(gap(segment.timeline, before.last_index + 1, segment.first_index - 1))
            ranges.append(run)
        last = read.last
    return LogCheck(ranges, wrong, files_read)


def gap(timeline: Timeline, first_index: int, last_index: int) -> NeumannError:
    """The error for entries missing between two files, or for two files that don't fit together."""
    kind = WrongHistory if last_index < first_index else ArchiveGap
    return kind(describe_gap(timeline, first_index, last_index))


def ends_before(segment: SegmentFile, following: SegmentFile, time_ns: int) -> bool:
    """Whether the whole segment is older than this time, as the next segment shows."""
    return following.timeline == segment.timeline and 0 < following.first_time_ns <= time_ns


def exit_code_of(wrong: Sequence[NeumannError]) -> int:
    """The exit code for all these errors, 0 for none. Damage counts before another cluster's files, then
    gaps, then missing things."""
    for kind in (Corrupt, FormatTooNew, WrongHistory, ArchiveGap, BeyondArchive, NotFound):
        if any(isinstance(error, kind) for error in wrong):
            return kind.exit_code
    return wrong[0].exit_code if wrong else 0


def _foreign_files(catalog: Catalog) -> list[NeumannError]:
    """Errors for files of more than one cluster, and for timelines without a history file."""
    found: list[NeumannError] = []
    clusters = sorted(cluster_id.hex() for cluster_id in catalog.cluster_ids())
    if len(clusters) > 1:
        found.append(WrongHistory(f"files of {len(clusters)} clusters: {' and '.join(clusters)}"))
    damaged = {problem.timeline for problem in catalog.problems if not problem.first_index}
    for timeline in sorted(
        {segment.timeline for segment in catalog.files} - catalog.histories.keys() - damaged
    ):
        found.append(
            ArchiveGap(
                f"timeline {timeline}: its history file is missing from the archive",
                remedy=f"copy raft/{names.history_name(timeline)} there, from where the leader's data lie",
            )
        )
    return found


def _join(before: LogRange, after: LogRange) -> LogRange:
    return before._replace(
        last_index=after.last_index,
        first_time_ns=before.first_time_ns or after.first_time_ns,
        last_time_ns=after.last_time_ns or before.last_time_ns,
        files=before.files + 1,
        bytes=before.bytes + after.bytes,
        entries=before.entries + after.entries,
    )


def log_end(disk: Disk, paths: Paths) -> tuple[int, int]:
    """(term, index) of the last entry in a data directory that can be read, (0, 0) without a manifest."""
    try:
        manifest = load_newest(disk, paths.store)
    except NeumannError:
        manifest = None
    if manifest is None:
        return 0, 0
    catalog = Catalog(disk, paths.wal)
    ends = [
        catalog.scan(segment, bodies=False).last for segment in catalog.segments(manifest.history.timeline)
    ]
    return max([(manifest.point.term, manifest.point.index), *((end.term, end.index) for end in ends[-1:])])
