"""The log of one node: stage on the event loop, write in the I/O thread, read from anywhere.

Invariants:
  - `stage` and `take_batch` never touch the disk. Only WriteBatch.run and Drop.run do, in one I/O thread,
    and `append_now` while that thread is idle.
  - The columns in memory describe what was staged; `synced` is how far that is durable.
  - A frame after a seal goes to a new segment, which is created in the same batch as the seal.
  - The tail cache holds all frames that are not yet durable, so whatever was staged can be read immediately.
  - `read`, `locate`, `read_frames` and the lookups may run on another thread. They use columns that only
    grow, and a read that met a truncation raises an error instead of returning.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Sequence

from neumann.errors import Corrupt, Unavailable
from neumann.format import frame as frame_format
from neumann.format import names
from neumann.format import segment as segment_format
from neumann.format.fields import make
from neumann.format.frame import CorruptFrame, Frame, Kind
from neumann.format.ids import LogPoint, Timeline
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader
from neumann.storage.wal import lookup
from neumann.storage.wal.discover import Expected, LogFiles
from neumann.storage.wal.recover import Loss, Recovery, recover, refuse
from neumann.storage.wal.segment import Segment, SegmentInfo, is_seal
from neumann.storage.wal.tail import TAIL_CACHE_BYTES, TailCache
from neumann.storage.wal.writer import (
    Append,
    Create,
    Drop,
    Operation,
    SealSegment,
    Synced,
    Truncate,
    WriteBatch,
    Writer,
)


class Log:
    """The frames from `base` to `last`. Use `create` or `recover` to get one."""

    def __init__(
        self,
        files: LogFiles,
        segments: list[Segment],
        writer: Writer,
        cache_bytes_max: int = TAIL_CACHE_BYTES,
    ) -> None:
        assert segments
        self.files = files
        self._segments = segments
        self._closed_bytes = _bytes_before_last(segments)
        self._dropped_through = 0
        self._writer = writer
        self._operations: list[Operation] = []
        self._chunks: list[bytes] = []
        self._chunks_offset = 0
        self._lower_to: Synced | None = None
        self._truncations = 0
        tail = segments[-1]
        self.last: LogPoint = tail.point(len(tail.lasts))
        self._newest = (0, 0, b"")
        self._cache = TailCache(self.last.index, cache_bytes_max)

    @classmethod
    def create(cls, files: LogFiles, base: LogPoint, segment_bytes: int) -> Log:
        """An empty log after `base`; its first segment is durable. StorageFailed or DiskFull."""
        disk, directory, _, timeline = files
        disk.make_dirs(directory)
        position = Synced(base.index + 1, 0, base)
        first = Segment(posixpath.join(directory, names.segment_name(timeline, base.index + 1)), base)
        log = cls(files, [first], Writer(disk, directory, segment_bytes, position))
        log._writer.run([log._create(log._segments[0])])
        return log

    @classmethod
    def recover(
        cls,
        files: LogFiles,
        expected: Expected,
        segment_bytes: int,
        aside_directory: str,
        lose: Callable[[Loss], None] = refuse,
    ) -> tuple[Log, Recovery]:
        """The log as the last run left it, all of it durable; see wal/recover.py.

        Corrupt if the log can't be continued (ShortOfManifest: perhaps it can with an older manifest), or if
        `lose` refuses; WrongHistory for segments of another cluster. In all these cases nothing was changed.
        """
        segments, recovery = recover(files, expected, aside_directory, lose)
        tail = segments[-1]
        position = Synced(tail.first_index, tail.end_bytes, tail.point(len(tail.lasts)))
        writer = Writer(files.disk, files.directory, segment_bytes, position)
        writer.open(tail.path)
        log = cls(files, segments, writer)
        if tail.closed:
            writer.run([log._create(log._next_segment(tail))])
        return log, recovery

    # --- writing ---------------------------------------------------------------------------------

    def stage(self, frames: Sequence[Frame], truncate_after: int | None = None) -> None:
        """Cut the log after `truncate_after`, then append the frames. Runs on the event loop, in memory only.

        `truncate_after` is the end of a frame, or the base. Each frame continues the one before it.
        """
        if truncate_after is not None:
            self._truncate(truncate_after)
        cache, chunks = self._cache, self._chunks
        segment = self._segments[-1]
        for frame in frames:
            header, data = frame
            if not chunks:
                self._chunks_offset = segment.end_bytes
            segment.append(header)
            cache.add(header[1], data)
            chunks.append(data)
            if header.kind is Kind.MARKER and is_seal(frame):
                segment = self._seal(segment)
                chunks = self._chunks
        if frames:
            header, data = frames[-1]
            self.last = header.end
            self._newest = (header.first_index - 1, header.last_index, data)
        if cache.is_full and self._writer.truncations == self._truncations:
            cache.evict(self._writer.position.point.index)

    def take_batch(self) -> WriteBatch | None:
        """Everything staged since the last call, or None if there is nothing."""
        if not self._chunks and not self._operations:
            return None
        lower_to, self._lower_to = self._lower_to, None
        return WriteBatch(self._writer, self._take(), lower_to)

    def has_reserved(self, size_bytes: int) -> bool:
        """Whether nothing is staged, and so many more bytes need no allocation. Only while no batch runs."""
        return not (self._chunks or self._operations) and self._writer.has_reserved(size_bytes)

    def append_now(self, frame: Frame) -> Synced:
        """Append a data frame and sync it, in this thread. Only if `has_reserved` for it. StorageFailed."""
        header, data = frame
        self._segments[-1].append(header)
        self.last = point = header.end
        cache = self._cache
        cache.add(header.last_index, data)
        synced = self._writer.append_reserved(data, point)
        if cache.is_full:
            cache.evict(header.last_index)
        return synced

    @property
    def waits_for_space(self) -> bool:
        """Whether the last batch found the disk full."""
        return self._writer.waits_for_space

    def retry_batch(self) -> WriteBatch | None:
        """A batch with nothing new, if the next segment is still waiting for free space; else None."""
        return WriteBatch(self._writer, [], None) if self._writer.waits_for_space else None

    @property
    def synced(self) -> Synced:
        """The durable end of the log after the last finished batch."""
        return self._writer.position

    def position(self, index: int) -> Synced:
        """The position in the files where the frame that ends at `index` ends, as a sync mark names it."""
        segments = self._segments
        segment = segments[lookup.number_of(segments, index + 1)]
        count = segment.count_through(index)
        point = segment.point(count)
        assert point.index == index, f"{index} is not the end of a frame in this log"
        return Synced(segment.first_index, segment.offset(count), point)

    def drop_before(self, index: int) -> Drop | None:
        """Forget complete sealed segments that end at or before `index`. Run the returned Drop in the I/O
        thread.

        The caller gets `index` from wal/retention.py. None if no segment can go.
        """
        segments = self._segments
        count = 0
        while self._is_sealed(segments[count]) and segments[count].last_index <= index:
            count += 1
        return self._forget(count, segments[count - 1].last_index) if count else None

    def drop_all_through(self, index: int) -> Drop:
        """Forget every segment before the one that continues `index`, and also the files before the base,
        even if they are corrupt: the log will not take them in again. Run the returned Drop in the I/O
        thread."""
        segments = self._segments
        count = sum(segment.last_index <= index for segment in segments[:-1])
        return self._forget(count, index)

    def _replace_segments(self, segments: list[Segment]) -> None:
        self._segments = segments
        self._closed_bytes = _bytes_before_last(segments)

    def _forget(self, count: int, index: int) -> Drop:
        self._replace_segments(self._segments[count:])
        self._dropped_through = max(self._dropped_through, index)
        self._cache.forget_through(index)
        return Drop(self.files, index)

    @property
    def cluster_id(self) -> bytes:
        return self.files.cluster_id

    @property
    def timeline(self) -> Timeline:
        return self.files.timeline

    def has_dropped(self, first_index: int) -> bool:
        """Whether the segment that begins there was dropped. Its file may still exist."""
        return first_index <= self._dropped_through

    def oldest(self) -> Segment:
        """The first segment; do not change it. If it is incomplete, a repair is due."""
        return self._segments[0]

    def take_front(self, front: list[Segment]) -> bool:
        """Take back the segments that wal/front.py read, except those that were dropped but are not unlinked
        yet. False if none of them can be taken."""
        first = self._segments[0]
        front = [segment for segment in front if segment.last_index > self._dropped_through]
        if not front or front[-1].first_index > first.first_index:
            return False
        rest = self._segments[1:] if front[-1].first_index == first.first_index else self._segments
        end = front[-1].point(len(front[-1].lasts))
        if not rest or rest[0].previous != end:
            return False
        self._replace_segments([*front, *rest])
        return True

    def close(self) -> None:
        """Close the open segment, after the I/O thread's last batch. Syncs nothing: what is acknowledged is
        synced."""
        self._writer.close()

    def release(self) -> None:
        """After `close`, forget all frames. A later read raises Unavailable."""
        self._replace_segments([Segment(self._segments[-1].path, self.last)])
        self._newest = (0, 0, b"")
        self._cache = TailCache(self.last.index, 0)

    def _take(self) -> list[Operation]:
        self._end_append()
        operations, self._operations = self._operations, []
        return operations

    def _end_append(self) -> None:
        if self._chunks:
            segment = self._segments[-1]
            point = segment.point(len(segment.lasts))
            end = make(Synced, (segment.first_index, segment.ends[-1], point))
            self._operations.append(make(Append, (segment.path, self._chunks_offset, self._chunks, end)))
            self._chunks = []

    def _seal(self, segment: Segment) -> Segment:
        segment.closed = True
        self._end_append()
        self._operations.append(SealSegment(segment.path, segment.end_bytes))
        following = self._next_segment(segment)
        self._operations.append(self._create(following))
        return following

    def _next_segment(self, segment: Segment) -> Segment:
        point = segment.point(len(segment.lasts))
        path = posixpath.join(self.files.directory, names.segment_name(self.timeline, point.index + 1))
        following = Segment(path, point)
        self._segments = [*self._segments, following]
        self._closed_bytes += segment.end_bytes
        return following

    def _create(self, segment: Segment) -> Create:
        previous = segment.previous
        header = SegmentHeader(*self.files[2:], segment.first_index, previous.term, previous.chain)
        end = Synced(segment.first_index, SEGMENT_HEADER_BYTES, previous)
        return Create(segment.path, segment_format.encode_header(header), end)

    def _truncate(self, index: int) -> None:
        assert index >= self.base.index, "a truncation below the log"
        if index >= self.last.index:
            assert index == self.last.index
            return
        self._end_append()
        position = self.position(index)
        segments = self._segments
        number = lookup.number_of(segments, index + 1)
        segment = segments[number]
        unlink = tuple(later.path for later in reversed(segments[number + 1 :]))
        self._truncations += 1
        self._replace_segments([*segments[:number], segment.trimmed(segment.count_through(index))])
        self._operations.append(Truncate(unlink, segment.path, position.offset, position))
        if self._lower_to is None or index < self._lower_to.point.index:
            self._lower_to = position
        self.last = position.point
        self._newest = (0, 0, b"")
        self._cache.cut(index)

    # --- reading ---------------------------------------------------------------------------------

    @property
    def base(self) -> LogPoint:
        """The point after which the first retained frame continues."""
        return self._segments[0].previous

    @property
    def disk_bytes(self) -> int:
        """The size of all segments on disk, with the space reserved in the open one."""
        return self._closed_bytes + max(self.open_segment_bytes, self._writer.reserved_bytes)

    @property
    def open_segment_bytes(self) -> int:
        """The size of the open segment's header and frames."""
        return self._segments[-1].end_bytes

    @property
    def sealed_through(self) -> int:
        """The last entry before the open segment, or the base if that is the only segment."""
        return self._segments[-1].previous.index

    @property
    def segment_count(self) -> int:
        """The number of segments, with the open one."""
        return len(self._segments)

    def segments(self, from_index: int = 0) -> list[SegmentInfo]:
        """The segments from `segment_at(from_index)` on, oldest first; the last is the open one.

        A quiet store that archives keeps tens of thousands, so frequent work must not list them all."""
        segments = self._segments
        first = lookup.number_of(segments, from_index)
        return [segment.info(self._is_sealed(segment)) for segment in segments[first:]]

    def segment_at(self, index: int) -> SegmentInfo:
        """The segment that holds, or will hold, `index`; the oldest one for an index below the log."""
        segments = self._segments
        segment = segments[lookup.number_of(segments, index)]
        return segment.info(self._is_sealed(segment))

    def next_segment_index(self, index: int) -> int | None:
        """The first index of the first segment that begins after `index`; None if there is none."""
        return lookup.next_segment_index(self._segments, index)

    def end_at(self, index: int) -> LogPoint | None:
        """The frame end (or base) at `index`; None if `index` is inside a frame or outside the log."""
        return lookup.end_at(self._segments, index)

    def sealed_end(self, first_index: int) -> LogPoint | None:
        """The end of the segment that begins at `first_index`; None for the last one or an unknown one."""
        return lookup.sealed_end(self._segments, first_index)

    def point_before(self, index: int) -> LogPoint:
        """The end of the last frame before the one that holds `index`, or the end of the log if none does."""
        assert index > self.base.index, "below the log"
        return lookup.point_before(self._segments, index)

    def is_cached(self, after_index: int) -> bool:
        """Whether everything after `after_index` can be read without the disk."""
        return after_index >= self._cache.after

    def read(self, after_index: int, last_index: int) -> bytes:
        """The bytes of the frames in (after_index, last_index]; both are frame ends.

        The bytes are not checked, but if a file is too short this raises Corrupt, with the path. Unavailable
        if the log does not hold the frames, or no longer does. Reads the disk only if `is_cached` is False.
        """
        after, last, frame = self._newest
        if (after, last) == (after_index, last_index):  # what a leader reads after each put
            return frame
        truncations = self._truncations
        data = None
        while data is None:
            split = min(max(after_index, self._cache.after), last_index)
            pieces = self.locate(after_index, split) if after_index < split else []
            read = [self._read_piece(*piece) for piece in pieces]
            data = self._join_cached(read, split, last_index)
        if truncations != self._truncations:
            raise Unavailable(f"entries {after_index + 1}..{last_index} were truncated while they were read")
        return data

    def read_frames(self, after_index: int, last_index: int) -> tuple[Frame, ...]:
        """The same as frames, with every byte checked. The detail of Corrupt has the path."""
        data = self.read(after_index, last_index)
        try:
            frames = frame_format.decode_run(data)
        except CorruptFrame as error:
            path = self._corrupt_path(after_index, last_index)
            raise Corrupt(
                f"{path}: entries {after_index + 1}..{last_index} are corrupt: {error.message}",
                detail={"path": path},
            ) from error
        assert frames[0].header.first_index == after_index + 1
        return frames

    def _corrupt_path(self, after_index: int, last_index: int) -> str:
        pieces = self.locate(after_index, last_index)
        for piece in pieces:
            try:
                frame_format.decode_run(self._read_piece(*piece))
            except Corrupt:
                return piece[0]
        return pieces[0][0]

    def locate(self, after_index: int, last_index: int) -> list[tuple[str, int, int]]:
        """(path, offset, length) of the same frames, one piece for each segment.

        Frames above `synced` may not be in those files yet. Unavailable if the log no longer holds the
        frames.
        """
        return [run.piece for run in lookup.runs(self._segments, after_index, last_index)]

    def _join_cached(self, parts: list[bytes], after_index: int, last_index: int) -> bytes | None:
        """`parts` and the cached frames in (after_index, last_index]; None if one was evicted
        concurrently."""
        if after_index < last_index:
            try:
                for segment, low, high in lookup.runs(self._segments, after_index, last_index):
                    parts += self._cache.get(segment.lasts[low:high])
            except KeyError:
                return None
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _read_piece(self, path: str, offset: int, length: int) -> bytes:
        try:
            file = self.files.disk.open(path)
        except FileNotFoundError as error:
            raise Unavailable(f"{path} was dropped from the log while it was read") from error
        try:
            data = file.pread(length, offset)
        finally:
            file.close()
        if len(data) < length:
            text = f"{path}: ends at {offset + len(data)}; {offset + length} bytes were written"
            raise Corrupt(text, detail={"path": path})
        return data

    def _is_sealed(self, segment: Segment) -> bool:
        if not (segment.closed and segment.is_intact):
            return False
        is_settled = self._writer.truncations == self._truncations
        return is_settled and self._writer.position.segment_first > segment.first_index


def _bytes_before_last(segments: list[Segment]) -> int:
    return sum(segment.end_bytes for segment in segments[:-1])
