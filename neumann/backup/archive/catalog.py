"""The log files of an archive: its segments, its histories, and the files that are corrupt.

The cost follows the work, not the size of the archive. A catalog starts from one listing, and loads a segment
when a caller first needs it: from a disk its first bytes, from a remote backend the whole file in one
request. `files` and `segments` load everything. An error in reading is passed on, so a failure is never taken
for a missing file. A history contains those of its ancestors, so only `read_histories` reads their files.

The archive may be in use, and a part is removed as soon as its segment is complete. So a catalog first reads
the parts into memory, and lists the segments after that. If a listed part has vanished, it reads the parts of
the new listing too. One that stays listed and missing is an error, unless a segment replaces it.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from neumann.backends.prefetch import Prefetcher
from neumann.backends.router import find_cold, is_cold, is_plain_file, parallel_reads, require_warm
from neumann.backup.archive import backups_only
from neumann.env.files import read_file
from neumann.env.interfaces import Disk, Files
from neumann.env.scratch import Spool
from neumann.errors import (
    ArchiveGap,
    ColdObject,
    Corrupt,
    FormatTooNew,
    NeumannError,
    Unavailable,
    WrongHistory,
)
from neumann.format import frame as frame_format
from neumann.format import history as history_format
from neumann.format import names
from neumann.format import segment as segment_format
from neumann.format.frame import HEADER_BYTES, CorruptFrame, FrameHeader
from neumann.format.history import History
from neumann.format.ids import LogPoint, Timeline
from neumann.format.names import Paths
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.storage.store.manifests import load_newest
from neumann.storage.wal.segment_file import (
    SEAL_BYTES_MAX,
    End,
    Seal,
    SegmentScan,
    headers_of,
    intact_frames,
    scan_part,
    scan_segment,
    seal_in,
)

_Key = tuple[Timeline, int]
"""The timeline and first index of a segment, as in its name."""
NO_END = 1 << 64
"""An index above all others."""
_LISTINGS = 3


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
    """A sealed segment or a part whose headers were read before, and the size that a listing showed."""

    bytes: int
    scan: SegmentScan


class LogPart(NamedTuple):
    """The entries after_index+1 .. through_index of a segment. `number` is the stretch of the timeline
    that they are on (timelines.py)."""

    segment: SegmentFile
    number: int
    after_index: int
    through_index: int


class UnusableFile(NamedTuple):
    """A file that can't be used, or not all of it, and why. `first_index` is from its name, or 0."""

    path: str
    timeline: Timeline
    first_index: int
    error: NeumannError


class Catalog:
    """One archive directory; "" is an archive without a log.

    `tail` is the log directory of a stopped node, or "". Its segments fill in where the archive has none, and
    its newest segment counts although it is open. Its entries may never have been committed; those of a part
    were. `unused_tail` has a line for each of its segments that parts replace. A file whose name is in
    `known` is not read for its headers if it still has its size. With `for_replay`, all downloads are kept,
    because the replay reads them again.

    `names` is the listing. `histories` has each timeline that a history file or `add_history` names.
    `problems` has the corrupt files that were loaded so far. `is_empty`: the directory has no segment, intact
    or corrupt.
    """

    def __init__(
        self,
        disk: Files,
        directory: str,
        tail: str = "",
        prefetcher: Prefetcher | None = None,
        known: Mapping[str, KnownSegment] | None = None,
        *,
        for_replay: bool = False,
    ) -> None:
        self.directory = directory
        self.tail = tail
        self.histories: dict[Timeline, History] = {}
        self.problems: list[UnusableFile] = []
        self.unknown: list[str] = []
        self.unused_tail: list[str] = []
        self.retired: set[Timeline] = set()
        self._disk = disk
        self._is_remote = not is_plain_file(disk, directory)
        self._prefetcher = prefetcher or Prefetcher(disk, parallel_reads(disk, directory))
        self._spool = Spool(spills=for_replay)
        self._paths: dict[_Key, list[str]] = {}  # the files that may hold a segment, best first
        self._indexes: dict[Timeline, list[int]] = {}
        self._loaded: dict[_Key, SegmentFile | None] = {}
        self._known = {f"{directory}/{name}": one for name, one in (known or {}).items()}
        self._sizes: dict[str, int] = {}
        self._unread_parts: set[str] = set()  # `_parts` has b"" for them
        self._unread_histories: set[Timeline] = set()
        self._unread: set[_Key] = set()  # loaded from `known`
        self._scans: dict[tuple[str, bool], SegmentScan] = {}
        self._downloaded: dict[str, SegmentScan] = {}
        self._unreadable: dict[str, NeumannError] = {}  # parts, such as those that fail authentication
        self.names = disk.list(directory) if directory else []
        self._parts = self._read_parts()
        for name in self.names:
            self._add_name(name)
        for timeline in sorted(self._unread_histories, reverse=True):
            if timeline not in self.histories:
                self._add_history_file(timeline)
        self.histories = dict(sorted(self.histories.items()))
        self.is_empty = not self._paths and not self._parts
        self._cold = {
            key for key, paths in self._paths.items() if self._is_remote and is_cold(disk, paths[0])
        }
        for name in disk.list(tail) if tail else ():
            if (key := names.parse_segment(name)) is not None:
                self._paths.setdefault(key, []).append(f"{tail}/{name}")
        self._index()
        parts = [path for path in self._parts if not self._is_superseded(path)]
        for path in self._reconcile_tail(parts) if tail else parts:
            self._add_part(path)
        self._index()

    @property
    def disk(self) -> Files:
        """Where the archive is read from."""
        return self._disk

    def add_history(self, history: History) -> None:
        """Add the timeline of a manifest's history, and all its ancestors."""
        new: list[History] = []
        for count in range(len(history.records), 0, -1):
            part = history.prefix(count)
            known = self.histories.get(part.timeline)
            if known == part:  # so are its ancestors
                break
            if known is not None:
                raise WrongHistory(
                    f"two different histories of timeline {part.timeline}",
                    remedy="keep the files of one cluster",
                )
            new.append(part)
        self.histories.update((part.timeline, part) for part in reversed(new))

    def read_histories(self) -> None:
        """Read the history files of ancestors too, so that `problems` has the corrupt ones."""
        for timeline in sorted(self._unread_histories & self.histories.keys()):
            self._add_history_file(timeline)

    def keep_only(self, cluster_id: bytes) -> None:
        """Forget the files of all other clusters."""
        foreign = {timeline for timeline, h in self.histories.items() if h.cluster_id != cluster_id}
        foreign |= {segment.timeline for segment in self.newest() if segment.cluster_id != cluster_id}
        self.histories = {t: h for t, h in self.histories.items() if t not in foreign}
        self.problems = [problem for problem in self.problems if problem.timeline not in foreign]
        self._indexes = {t: indexes for t, indexes in self._indexes.items() if t not in foreign}

    # --- finding segments ------------------------------------------------------------------------

    @property
    def files(self) -> list[SegmentFile]:
        """All usable segments, in the order of timeline and index."""
        return [segment for timeline in self._indexes for segment in self.walk(timeline)]

    @property
    def timelines(self) -> list[Timeline]:
        """The timelines that the name of a segment has, in order."""
        return list(self._indexes)

    def segments(self, timeline: Timeline) -> list[SegmentFile]:
        """All usable segments of one timeline, in order."""
        return list(self.walk(timeline))

    def first_indexes(self, timeline: Timeline) -> Sequence[int]:
        """Where the timeline's segments begin according to their names, usable or not. Reads nothing."""
        return self._indexes.get(timeline, ())

    def walk(
        self, timeline: Timeline, first: int = 0, last: int = NO_END, *, bodies: bool = False
    ) -> Iterator[SegmentFile]:
        """The usable segments that may have entries first..last, in order, fetched ahead. With `bodies` they
        come from their files, never from `known`."""
        keys = self.keys(timeline, first, last)
        with contextlib.suppress(ColdObject):  # `cold` lists them
            self.require_warm(key for key in keys if self._needs_file(key, bodies))
        self.prefetch_scans(keys, bodies=bodies)
        return (segment for key in keys if (segment := self._load(key, bodies)) is not None)

    def newest_first(
        self, timeline: Timeline, index: int = NO_END, *, bodies: bool = False
    ) -> Iterator[SegmentFile]:
        """The usable segments that begin at this index or before it, loaded one by one."""
        indexes = self.first_indexes(timeline)
        for position in reversed(range(bisect_right(indexes, index))):
            if (segment := self._load((timeline, indexes[position]), bodies)) is not None:
                yield segment

    def last_to_begin(
        self, timeline: Timeline, index: int = NO_END, *, bodies: bool = False
    ) -> SegmentFile | None:
        """The last usable segment that begins at this index or before it."""
        return next(self.newest_first(timeline, index, bodies=bodies), None)

    def newest(self) -> list[SegmentFile]:
        """The last usable segment of each timeline."""
        return list(filter(None, map(self.last_to_begin, self._indexes)))

    def index_after(self, timeline: Timeline, time_ns: int, first: int = 0) -> int:
        """The first index of the first segment that begins after this time and after the index `first`, by
        binary search; above any index if there is none."""
        indexes = self.first_indexes(timeline)

        def begins_ns(index: int) -> int:
            dated = (one.first_time_ns for one in self.newest_first(timeline, index) if one.first_time_ns)
            return next(dated, 0)

        position = bisect_right(indexes, time_ns, bisect_right(indexes, first), key=begins_ns)
        return indexes[position] if position < len(indexes) else NO_END

    def index_at(self, timeline: Timeline, time_ns: int) -> int:
        """An index from which on the segments have all entries of this time and later."""
        if not time_ns:
            return 0
        before = self.newest_first(timeline, self.index_after(timeline, time_ns) - 1)
        return next((one.first_index for one in before if one.first_time_ns), 0)

    def cluster_ids(self) -> set[bytes]:
        """The clusters of all histories and segments. No two clusters share a timeline."""
        segments = [self.last_to_begin(one) for one in self._indexes if one not in self.histories]
        segments += [one for one in self._loaded.values() if one and one.timeline in self._indexes]
        return {one.cluster_id for one in segments if one} | {h.cluster_id for h in self.histories.values()}

    def problem_at(self, timeline: Timeline, index: int) -> UnusableFile | None:
        """The corrupt file of this timeline that begins at `index`, according to its name; or the corrupt
        part that is the last file before it."""
        for key in self.keys(timeline, index, index):
            if key[1] < index and self._paths[key][-1] in self._parts:
                index = key[1]
        if (timeline, index) in self._paths:
            self._load((timeline, index), False)
        return next((p for p in self.problems if p.timeline == timeline and p.first_index == index), None)

    def cold(self) -> list[_Key]:
        """The segments that were wanted and could not be read, because they are in cold storage."""
        return sorted(key for key in self._cold if self._loaded.get(key, True) is None)

    def require_warm(self, keys: Iterable[_Key], others: Sequence[str] = ()) -> None:
        """One ColdObject for all of these segments, and other files, that must be thawed first."""
        cold = sorted(self._cold.intersection(keys))
        require_warm(self._disk, [self._paths[key][0] for key in cold] + find_cold(self._disk, others))
        for key in cold:
            self._cold.remove(key)
            if self._loaded.get(key, True) is None:
                del self._loaded[key]

    def keys(self, timeline: Timeline, first: int, last: int) -> list[_Key]:
        """The segments that may have the entries first..last, according to their names."""
        indexes = self.first_indexes(timeline)
        wanted = indexes[max(0, bisect_right(indexes, first) - 1) : bisect_right(indexes, last)]
        return [(timeline, index) for index in wanted]

    # --- reading segments ------------------------------------------------------------------------

    def is_tail(self, segment: SegmentFile) -> bool:
        """Whether the file is in a node's own log, and not in the archive."""
        return bool(self.tail) and segment.path.startswith(f"{self.tail}/")

    def is_partial(self, segment: SegmentFile) -> bool:
        """Whether the segment may still grow. Then it is not corruption that it has no end."""
        is_open = self.is_tail(segment) and self.scan(segment, bodies=False).end is End.OPEN
        return is_open or segment.path.endswith(names.PART)

    def is_corrupt(self, segment: SegmentFile, scan: SegmentScan) -> bool:
        """Whether this scan of the segment shows corruption."""
        return scan.end is End.BROKEN or (scan.end is End.OPEN and not self.is_partial(segment))

    def scan(self, segment: SegmentFile, *, bodies: bool) -> SegmentScan:
        """Read a whole segment, once. With `bodies`, and in a part, every byte is checked; otherwise the
        frame headers."""
        scan = self._scanned(segment.path, bodies)
        if scan is None and segment.path in self._parts:
            scan, bodies = scan_part(self.read(segment), segment.path), True
        elif scan is None:
            scan = self._scan_file(segment, bodies)
        if bodies or (segment.path, True) not in self._scans:
            self._scans[segment.path, bodies] = scan
        return scan

    def _scan_file(self, segment: SegmentFile, bodies: bool) -> SegmentScan:
        try:
            data = self.read(segment)
        except Corrupt as error:  # a bad sector after its header, which is all that was loaded
            head, _ = _read_head(self._disk, segment.path)
            empty = scan_segment(head[:SEGMENT_HEADER_BYTES], segment.path, bodies=bodies)
            return empty._replace(end=End.BROKEN, corruption=error.message)
        return scan_segment(data, segment.path, bodies=bodies, may_be_open=self.is_tail(segment))

    def read(self, segment: SegmentFile) -> bytes:
        if segment.path in self._unread_parts:
            self._read_known_part(segment.path)
        if segment.path in self._unreadable:
            raise self._unreadable[segment.path]
        return self._parts.get(segment.path) or self.read_path(segment.path)

    def read_pieces(self, segment: SegmentFile) -> Iterator[bytes]:
        """The bytes of `read`. An earlier download comes in pieces, which saves memory."""
        is_spooled = segment.path in self._spool and segment.path not in self._parts
        return self._spool.pieces(segment.path) if is_spooled else iter([self.read(segment)])

    def headers(self, segment: SegmentFile) -> list[FrameHeader]:
        """The headers of a segment's intact frames."""
        last = self.scan(segment, bodies=True).last.index if segment.path in self._parts else NO_END
        return [one for one in headers_of(self.read(segment), segment.path) if one.last_index <= last]

    def listed_bytes(self, timeline: Timeline, first_index: int) -> int:
        """The size of a segment as the listing has it. It differs from its length if it is encrypted."""
        path = self._paths[timeline, first_index][0]
        is_read = path in self._parts and path not in self._unread_parts
        return len(self._parts[path]) if is_read else self._size(path)

    def known_files(self) -> dict[str, KnownSegment]:
        """What the next catalog need not read again, by file name: the sealed segments that were scanned, and
        the parts of timelines that have a child. Other parts are about to change."""
        parents = {history.records[-1].parent for history in self.histories.values()}
        known = {}
        for name in self.names:
            path = f"{self.directory}/{name}"
            if path in self._parts and path not in self._unread_parts:
                scan = _scan_complete_part(self._parts[path], path) if _part_key(path)[0] in parents else None
                if scan is not None and path in self._sizes:
                    known[name] = KnownSegment(self._size(path), scan)
            elif path in self._unread_parts or (scan := self._scanned(path, False)) is None:
                if path in self._known and self._loaded.get(_key_of(self._known[path].scan), True):
                    known[name] = self._known[path]
            elif scan.seal is not None:
                known[name] = KnownSegment(self._size(path), scan)
        return known

    def known_scans(self, timeline: Timeline) -> list[SegmentScan]:
        """What `known` has of this timeline, including files that are no longer there."""
        return [one.scan for one in self._known.values() if one.scan.header.timeline == timeline]

    def prefetch(self, segments: Iterable[SegmentFile]) -> None:
        """These segments are probably read next."""
        wanted = (one for one in segments if one.path not in self._parts and one.path not in self._spool)
        self._prefetcher.announce((one.path, one.bytes) for one in wanted)

    def prefetch_scans(self, keys: Iterable[_Key], *, bodies: bool) -> None:
        """These segments are probably scanned next. Those that were scanned are not read again."""
        wanted = [key for key in keys if key not in self._cold and self._needs_file(key, bodies)]
        if wanted := [key for key in wanted if self._paths[key][0] not in self._spool]:
            self._prefetcher.announce((self._paths[key][0], self.listed_bytes(*key)) for key in wanted)

    def seals(self, timeline: Timeline, index: int = 0) -> Iterator[Seal]:
        """The markers that end the timeline's segments, from the last one before `index` on. Reads only the
        ends of the files, and only of those that were not scanned."""
        indexes = self.first_indexes(timeline)
        keys = [(timeline, first) for first in indexes[max(0, bisect_right(indexes, index) - 2) :]]
        seals = {key: self._seal(key) for key in keys if key in self._loaded or self._is_known(key)}
        unread = [key for key in keys if key not in seals and key not in self._cold]
        ends = self._prefetcher.each(_read_end, [self._paths[key][0] for key in unread])
        seals.update(zip(unread, map(seal_in, ends), strict=True))
        return filter(None, map(seals.get, keys))

    def _seal(self, key: _Key) -> Seal | None:
        if (segment := self._load(key, False)) is None:
            return None
        scan = self._scanned(segment.path, False)
        if scan is not None and (scan.seal is not None or segment.path in self._unread_parts):
            return scan.seal
        data = self._parts.get(segment.path) or self._spool.get(segment.path)
        return seal_in(data[-SEAL_BYTES_MAX:] if data else _read_end(self._disk, segment.path))

    # --- loading ---------------------------------------------------------------------------------

    def _load(self, key: _Key, bodies: bool) -> SegmentFile | None:
        """None if no file of this segment can be used."""
        if bodies and self._paths[key][-1] in self._unread_parts:
            self._read_known_part(self._paths[key][-1])
        if key in self._loaded and not (bodies and key in self._unread):
            return self._loaded[key]
        path, segment = self._paths[key][0], None
        if not bodies and self._is_known(key):
            segment = self._load_known(path, key)
            self._unread.add(key)
        else:
            self._scans.pop((path, False), None)
            self._unread.discard(key)
            paths = self._paths[key][key in self._cold :]
            segment = next(filter(None, (self._load_file(path, key) for path in paths)), None)
        self._loaded[key] = segment
        return segment

    def _load_known(self, path: str, key: _Key) -> SegmentFile:
        size, scan = self._known[path]
        self._scans[path, False] = scan
        return SegmentFile(path, scan.header.cluster_id, *key, scan.header.previous, scan.first_time_ns, size)

    def _read_known_part(self, path: str) -> None:
        """Replace what was known about a part by its bytes."""
        try:
            self._parts[path] = self._prefetcher.read(path)
        except FileNotFoundError as error:
            raise _vanished(path) from error
        except Corrupt as error:
            self._unreadable[path] = error
        self._unread_parts.remove(path)
        del self._scans[path, False]
        self._load_part(path)

    def _load_file(self, path: str, key: _Key) -> SegmentFile | None:
        try:
            if not self._is_remote or not path.startswith(f"{self.directory}/"):
                return _decode_head(*_read_head(self._disk, path), path, key)
            data = self.read_path(path)
            segment = _decode_head(data, len(data), path, key)
        except (Corrupt, FormatTooNew) as error:
            self.problems.append(UnusableFile(path, *key, error))
            return None
        except ColdObject:  # the listing did not show it
            keys = {paths[0]: one for one, paths in self._paths.items()}
            self._cold.update(keys[cold] for cold in find_cold(self._disk, [*keys]))
            if key not in self._cold:
                raise
            return None
        self._downloaded[path] = scan_segment(data, path, bodies=True)  # the spool may drop the bytes
        return segment

    def read_path(self, path: str) -> bytes:
        """All bytes of a file of the archive. A download is kept for the next read."""
        data = self._spool.get(path)
        if data is None:
            data = self._prefetcher.read(path)
            if self._is_remote:
                self._spool.put(path, data)
        return data

    def _scanned(self, path: str, bodies: bool) -> SegmentScan | None:
        scan = self._scans.get((path, True)) or self._scans.get((path, bodies))
        downloaded = self._downloaded.get(path)
        return scan or (downloaded if downloaded and (bodies or downloaded.end is End.SEALED) else None)

    def _is_known(self, key: _Key) -> bool:
        path = self._paths[key][0]
        return path.endswith(names.SEGMENT) and self._is_unchanged(path)

    def _is_unchanged(self, path: str) -> bool:
        return path in self._known and self._known[path].bytes == self._size(path)

    def _size(self, path: str) -> int:
        """The size of a file when it was first asked for."""
        if path not in self._sizes:
            self._sizes[path] = self._disk.stat(path).size_bytes
        return self._sizes[path]

    def _needs_file(self, key: _Key, bodies: bool) -> bool:
        if key in self._unread or self._paths[key][-1] in self._unread_parts:
            return bodies
        if key not in self._loaded:
            return bodies or not self._is_known(key)
        if (segment := self._loaded[key]) is None:
            return key in self._cold
        return segment.path not in self._parts and self._scanned(segment.path, bodies) is None

    # --- the listing -----------------------------------------------------------------------------

    def _add_name(self, name: str) -> None:
        path = f"{self.directory}/{name}"
        if (key := names.parse_segment(name)) is not None:
            self._paths[key] = [path]
        elif (timeline := names.parse_history(name)) is not None:
            self._unread_histories.add(timeline)
        elif (timeline := names.parse_retired(name)) is not None:
            self.retired.add(timeline)
        elif names.parse_part(name) is None and name != backups_only.MARKER:
            self.unknown.append(name)

    def _add_history_file(self, timeline: Timeline) -> None:
        path = f"{self.directory}/{names.history_name(timeline)}"
        self._unread_histories.remove(timeline)
        try:
            history = history_format.decode(read_file(self._disk, path), path)
            if history.timeline != timeline:
                raise Corrupt(f"{path}: is the history of {history.timeline}")
        except (Corrupt, FormatTooNew, ColdObject) as error:  # a backup's manifest has the history too
            error.detail["file_kind"] = "history"
            self.problems.append(UnusableFile(path, timeline, 0, error))
        else:
            self.add_history(history)

    def _index(self) -> None:
        self._indexes = {}
        for timeline, first_index in sorted(self._paths):
            self._indexes.setdefault(timeline, []).append(first_index)

    def _read_parts(self) -> dict[str, bytes]:
        """Read the listed parts, and renew `names` after that."""
        read: dict[str, bytes] = {}
        vanished: list[str] = []
        for _ in range(_LISTINGS):
            listed = [f"{self.directory}/{name}" for name in self.names if names.parse_part(name)]
            read |= dict.fromkeys(self._skip_known_parts(listed, read), b"")
            paths, vanished = [path for path in listed if path not in read], []
            for path, data in zip(paths, self._prefetcher.each(_read_part, paths), strict=True):
                if data is None:
                    vanished.append(path)
                elif isinstance(data, Corrupt):
                    self._unreadable[path], read[path] = data, b""
                else:
                    read[path] = data
            if paths:
                self.names = self._disk.list(self.directory)
            if not vanished:
                break
        # Several shutdowns may have archived the same open segment. The longest part includes the others.
        longest = {
            _part_key(path): (path, data) for path, data in sorted(read.items(), key=lambda p: len(p[1]))
        }
        for path in vanished:
            self._unreadable[path] = _vanished(path)
            longest[_part_key(path)] = path, b""
        return dict(sorted(longest.values()))

    def _skip_known_parts(self, listed: list[str], read: Mapping[str, bytes]) -> set[str]:
        """The parts that need not be read. One that overlaps another part or a tail is compared with it."""
        keys = {path: _part_key(path) for path in listed}
        counts = Counter(keys.values())
        for path in keys.keys() - read.keys():
            with contextlib.suppress(FileNotFoundError):  # the attempt to read it will tell
                # Before the read: with a later size, a part that has grown since would seem to be known.
                self._size(path)
                if self._is_unchanged(path) and counts[keys[path]] == 1 and not self.tail:
                    self._unread_parts.add(path)
        return self._unread_parts

    def _is_superseded(self, part: str) -> bool:
        """Whether a complete segment of the archive has the first entry of this part."""
        timeline, index = _part_key(part)
        segment = next((one for one in self.newest_first(timeline, index) if not self.is_tail(one)), None)
        if segment is None or segment.first_index == index:
            return segment is not None
        seal = self._seal((timeline, segment.first_index))
        return seal is not None and seal.index >= index

    def _reconcile_tail(self, parts: list[str]) -> list[str]:
        """Where parts and the tail overlap, keep what reaches further, and return the parts that are still
        needed. Parts are committed, so the tail ends before a segment that contradicts one."""
        for timeline in sorted({_part_key(part)[0] for part in parts}):
            first = min(index for own, index in map(_part_key, parts) if own == timeline)
            loaded = (self._load(key, False) for key in self.keys(timeline, first, NO_END))
            segments = [one for one in loaded if one is not None and self.is_tail(one)]
            for number, segment in enumerate(segments):
                covered = self._covered_parts(segment, parts)
                if covered is None:
                    self._drop_from_tail(segments[number:], "the archive has other, committed entries there")
                    break
                parts = [part for part in parts if part not in covered]
                if (timeline, segment.first_index) in map(_part_key, parts):
                    scan = self.scan(segment, bodies=True)
                    why = scan.corruption if scan.end is End.BROKEN else "the archive reaches further"
                    self._drop_from_tail([segment], why)
        return parts

    def _covered_parts(self, segment: SegmentFile, parts: list[str]) -> set[str] | None:
        """The parts whose entries are all in this segment of the tail. None if it contradicts a part."""
        own, covered = self.scan(segment, bodies=True), set[str]()
        frames = [one for one in self.headers(segment) if one.last_index <= own.last.index]
        points = {segment.previous, *(one.end for one in frames)}
        for part in parts:
            (timeline, first), data = _part_key(part), self._parts[part]
            if timeline != segment.timeline or not segment.first_index <= first <= own.last.index + 1:
                continue
            if own.end is End.SEALED and first > own.last.index:
                continue
            try:
                scan = scan_part(data, part)
            except (Corrupt, FormatTooNew):
                scan = None
            if scan is not None and scan.last not in points:
                if own.last not in {scan.header.previous, *(one.end for one in headers_of(data, part))}:
                    return None
            elif own.end is End.SEALED or (scan is not None and scan.end is not End.BROKEN):
                covered.add(part)
            elif part not in self._unreadable:  # only its size tells how far a corrupt part reaches
                size = sum(one.frame_bytes for one in frames if one.first_index >= first)
                if SEGMENT_HEADER_BYTES + size >= len(data) or not any(data):
                    covered.add(part)
        return covered

    def _drop_from_tail(self, segments: list[SegmentFile], why: str) -> None:
        for segment in segments:
            key = segment.timeline, segment.first_index
            self.unused_tail.append(f"{segment.path} is not used: {why}")
            self._paths[key].remove(segment.path)
            self._loaded[key] = None
            if not self._paths[key]:
                del self._paths[key], self._loaded[key]
        self._index()

    def _add_part(self, path: str) -> None:
        key, data = _part_key(path), self._parts[path]
        if path in self._unread_parts:
            self._loaded[key] = self._load_known(path, key)
        elif path in self._unreadable or (len(data) >= SEGMENT_HEADER_BYTES and any(data)):
            self._load_part(path)
        else:
            self.unknown.append(path.rpartition("/")[2])  # its writer was killed before it wrote the header
            return
        self._paths.setdefault(key, []).append(path)

    def _load_part(self, path: str) -> None:
        key, data = _part_key(path), self._parts[path]
        try:
            if path in self._unreadable:
                raise self._unreadable[path]
            self._loaded[key] = _decode_head(data, len(data), path, key)
        except (Corrupt, FormatTooNew) as error:
            self._loaded[key] = None
            self.problems.append(UnusableFile(path, *key, error))


def _part_key(path: str) -> _Key:
    key = names.parse_part(path.rpartition("/")[2])
    assert key is not None
    return key


def _key_of(scan: SegmentScan) -> _Key:
    return scan.header.timeline, scan.header.first_index


def _scan_complete_part(data: bytes, path: str) -> SegmentScan | None:
    """None unless the part is intact and ends with a frame. Only then does its size identify its content."""
    try:
        scan = scan_part(data, path)
    except (Corrupt, FormatTooNew):
        return None
    return scan if _key_of(scan) == _part_key(path) and intact_frames(data, path).bytes == len(data) else None


def _vanished(path: str) -> Unavailable:
    remedy = "try again; if that fails, check the storage, and any proxy or link on the way"
    return Unavailable(f"{path} is listed, but was not found", remedy=remedy)


def _read_head(disk: Files, path: str) -> tuple[bytes, int]:
    """The headers of a segment and of its first frame, and the size of the file."""
    file = disk.open(path)
    try:
        return file.pread(SEGMENT_HEADER_BYTES + HEADER_BYTES, 0), file.size()
    finally:
        file.close()


def _read_part(disk: Files, path: str) -> bytes | Corrupt | None:
    """None if it is missing. Usually it has become a segment since the listing."""
    try:
        return read_file(disk, path)
    except FileNotFoundError:
        return None
    except Corrupt as error:
        return error


def _read_end(disk: Files, path: str) -> bytes:
    """b"" for what is not a regular file or fails authentication: like any corrupt file, it has no seal."""
    try:
        with contextlib.closing(disk.open(path)) as file:
            return file.pread(SEAL_BYTES_MAX, max(0, file.size() - SEAL_BYTES_MAX))
    except Corrupt:
        return b""


def _decode_head(data: bytes, size: int, path: str, key: _Key) -> SegmentFile:
    if not size:
        raise Corrupt(f"{path}: the file is empty")
    header = segment_format.decode_header(data, path)
    if (header.timeline, header.first_index) != key:
        raise Corrupt(
            f"{path}: is segment {names.segment_name(header.timeline, header.first_index)} under another name"
        )
    try:
        first_time_ns = frame_format.decode_header(data, SEGMENT_HEADER_BYTES).time_ns
    except CorruptFrame:
        first_time_ns = 0
    return SegmentFile(path, header.cluster_id, *key, header.previous, first_time_ns, size)


def describe_gap(timeline: Timeline, first_index: int, last_index: int) -> str:
    """One line for entries that are missing from the archive."""
    if last_index < first_index:
        return f"timeline {timeline}: the log does not continue at index {first_index}: another history"
    return f"timeline {timeline}: entries {first_index}..{last_index} are missing from the archive"


def describe_lost_log(directory: str, snapshot_id: str) -> str:
    """One line for a repository without any log, although the snapshot's cluster archived its log. "" for one
    without snapshots."""
    if not snapshot_id:
        return f"{directory} holds no log and no snapshot: nothing can be restored from it"
    return f"{directory} holds no log, though the cluster of snapshot {snapshot_id} archived its log"


def restore_points(
    catalog: Catalog, segments: Iterable[SegmentFile]
) -> list[tuple[SegmentFile, str, int, int]]:
    """(segment, name, index, time) of every restore point in these segments."""
    return [
        (segment, point.name, point.index, point.time_ns)
        for segment in segments
        for point in catalog.scan(segment, bodies=False).points
    ]


def gap(timeline: Timeline, first_index: int, last_index: int) -> NeumannError:
    """The error for entries missing between two files, or for two files that don't fit together."""
    kind = WrongHistory if last_index < first_index else ArchiveGap
    detail = {"timeline": str(timeline), "first_index": first_index, "last_index": last_index}
    return kind(describe_gap(timeline, first_index, last_index), detail=detail)


def log_end(disk: Disk, paths: Paths) -> tuple[int, int]:
    """(term, index) of the last entry in a data directory that can be read, (0, 0) without a manifest."""
    try:
        manifest = load_newest(disk, paths.store)
    except NeumannError:
        manifest = None
    if manifest is None:
        return 0, 0
    catalog = Catalog(disk, paths.wal)
    newest = catalog.last_to_begin(manifest.history.timeline)
    end = catalog.scan(newest, bodies=False).last if newest is not None else manifest.point
    return max((manifest.point.term, manifest.point.index), (end.term, end.index))
