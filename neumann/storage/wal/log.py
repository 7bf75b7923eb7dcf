"""The write-ahead log of one node: staged on the event loop, written in an I/O thread, read from any thread.

The log consists of *frames*, which are checksummed runs of entries. They are stored in *segment* files. A
frame called a *seal* ends a segment, and the last segment is the *open* one. A write has three steps:

1. `stage` adds frames to the in-memory index (segment.py) and to the tail cache. The cache keeps every frame
   that is not yet durable, so a staged frame can be read immediately.
2. `take_batch` returns the file operations for everything that was staged.
3. The I/O thread runs that batch (writer.py), which advances `synced`.

The first two steps never touch the disk. Once the log is open, it changes its files only in `WriteBatch.run`
and `Drop.run`, in one I/O thread, and in `append_now` while that thread is idle.

`read`, `read_frames`, `locate` and the lookups may run on another thread. A segment's index only grows, the
list of segments is replaced instead of changed, and a read that overlaps a truncation raises an error.
"""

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
    LogWriter,
    Operation,
    SealSegment,
    Synced,
    Truncate,
    WriteBatch,
)

_NO_FRAME = (0, 0, b"")


class Log:
    """The frames from `base` to `last`. Use `create` or `recover` to get one."""

    def __init__(
        self,
        files: LogFiles,
        segments: list[Segment],
        writer: LogWriter,
        cache_bytes_max: int = TAIL_CACHE_BYTES,
    ) -> None:
        assert segments
        self.files = files
        self._segments = segments
        self._closed_bytes = _bytes_before_last(segments)
        """The size of all segments but the open one."""
        self._dropped_through = 0
        """The index up to which segments were dropped. Their files may not be unlinked yet."""
        self._writer = writer

        # Staged for the next batch.
        self._operations: list[Operation] = []
        self._pending_frames: list[bytes] = []
        """The encoded frames that will form the next Append operation, at the file offset below."""
        self._pending_offset = 0
        self._lower_to: Synced | None = None
        """The earliest position to which the next batch truncates the log; see `WriteBatch.lower_to`."""
        self._truncations = 0
        """How many truncations were ever staged. The writer counts those that it has carried out."""

        self.last: LogPoint = segments[-1].end
        """The end of the last staged frame, which may not be durable yet."""
        self._newest_frame = _NO_FRAME
        """(index before it, last index, bytes) of the last frame from `stage`, for a fast path in `read`."""
        self._cache = TailCache(self.last.index, cache_bytes_max)

    @classmethod
    def create(cls, files: LogFiles, base: LogPoint, segment_bytes: int) -> Log:
        """Create an empty log after `base`, with a durable first segment.

        Raises StorageFailed or DiskFull.
        """
        disk, directory, _, timeline = files
        disk.make_dirs(directory)

        position = Synced(base.index + 1, 0, base)
        first = Segment(posixpath.join(directory, names.segment_name(timeline, base.index + 1)), base)
        log = cls(files, [first], LogWriter(disk, directory, segment_bytes, position))
        log._writer.run([log._plan_create(first)])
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
        """Open the log that the last run left, and make all of it durable (see recover.py).

        Nothing has been changed if one of these errors is raised.

        Raises:
            Corrupt: The log can't be continued, or the callback `lose` refused to give up durable entries.
            ShortOfManifest: The kind of Corrupt for a log that may still fit an older manifest.
            WrongHistory: A segment belongs to another cluster.
        """
        segments, recovery = recover(files, expected, aside_directory, lose)
        tail = segments[-1]
        position = Synced(tail.first_index, tail.end_bytes, tail.end)
        writer = LogWriter(files.disk, files.directory, segment_bytes, position)
        writer.open(tail.path)

        log = cls(files, segments, writer)
        if tail.closed:  # The log ends with a seal, so it needs a new open segment.
            writer.run([log._plan_create(log._add_segment_after(tail))])
        return log, recovery

    @property
    def cluster_id(self) -> bytes:
        return self.files.cluster_id

    @property
    def timeline(self) -> Timeline:
        return self.files.timeline

    def close(self) -> None:
        """Close the open segment, after the last batch. Acknowledged frames need no further sync."""
        self._writer.close()

    def release(self) -> None:
        """After `close`, forget all frames. A later read raises Unavailable."""
        self._replace_segments([Segment(self._segments[-1].path, self.last)])
        self._newest_frame = _NO_FRAME
        self._cache = TailCache(self.last.index, bytes_max=0)

    # --- writing ---------------------------------------------------------------------------------

    def stage(self, frames: Sequence[Frame], truncate_after: int | None = None) -> None:
        """Cut the log after `truncate_after`, then append the frames. Runs on the event loop, in memory only.

        `truncate_after` is the end of a frame, or the base. Each frame continues the one before it.
        """
        if truncate_after is not None:
            self._truncate(truncate_after)

        cache = self._cache
        segment = self._segments[-1]
        for frame in frames:
            header, data = frame
            if not self._pending_frames:
                self._pending_offset = segment.end_bytes
            segment.append(header)
            cache.add(header.last_index, data)
            self._pending_frames.append(data)
            if header.kind is Kind.MARKER and is_seal(frame):
                segment = self._seal(segment)

        if frames:
            header, data = frames[-1]
            self.last = header.end
            self._newest_frame = (header.first_index - 1, header.last_index, data)

        # While a truncation is pending, the writer's position may refer to frames that were replaced.
        if cache.is_full and self._writer.truncations == self._truncations:
            cache.evict(self._writer.position.point.index)

    def take_batch(self) -> WriteBatch | None:
        """Return everything staged since the last call as one batch, or None if there is nothing."""
        if not self._pending_frames and not self._operations:
            return None
        lower_to, self._lower_to = self._lower_to, None
        return WriteBatch(self._writer, self._take_operations(), lower_to)

    def has_reserved(self, size_bytes: int) -> bool:
        """Return whether nothing is staged, and `size_bytes` more fit into the preallocated space.

        Call this only while no batch is running.
        """
        return not (self._pending_frames or self._operations) and self._writer.has_reserved(size_bytes)

    def append_now(self, frame: Frame) -> Synced:
        """Append and sync a data frame in this thread. Check `has_reserved` first. Raises StorageFailed."""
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
        """Return an empty batch that retries the work that is waiting for disk space, or None."""
        return WriteBatch(self._writer, [], None) if self._writer.waits_for_space else None

    @property
    def synced(self) -> Synced:
        """The durable end of the log after the last finished batch."""
        return self._writer.position

    def position(self, index: int) -> Synced:
        """Return the segment and offset of the frame end `index`, as the sync mark records them."""
        segments = self._segments
        segment = segments[lookup.number_of(segments, index + 1)]
        count = segment.count_through(index)
        point = segment.point(count)
        assert point.index == index, f"{index} is not the end of a frame in this log"
        return Synced(segment.first_index, segment.offset(count), point)

    # --- dropping and restoring old segments -----------------------------------------------------

    def drop_before(self, index: int) -> Drop | None:
        """Forget the sealed segments that end at or before `index`, which comes from retention.py.

        Run the returned Drop in the I/O thread to unlink them. Returns None if no segment can be dropped.
        """
        segments = self._segments
        count = 0
        while self._is_sealed(segments[count]) and segments[count].last_index <= index:
            count += 1
        return self._forget(count, segments[count - 1].last_index) if count else None

    def drop_all_through(self, index: int) -> Drop:
        """Forget every segment before the one that continues `index`, even corrupt ones.

        That includes the files before the base, which `take_front` then no longer accepts. Run the returned
        Drop in the I/O thread.
        """
        segments = self._segments
        count = sum(segment.last_index <= index for segment in segments[:-1])
        return self._forget(count, index)

    def _replace_segments(self, segments: list[Segment]) -> None:
        self._segments = segments
        self._closed_bytes = _bytes_before_last(segments)

    def _forget(self, count: int, index: int) -> Drop:
        """Forget the oldest `count` segments, and return the Drop of the files up to `index`."""
        self._replace_segments(self._segments[count:])
        self._dropped_through = max(self._dropped_through, index)
        self._cache.forget_through(index)
        return Drop(self.files, index)

    def has_dropped(self, first_index: int) -> bool:
        """Return whether the segment that begins at `first_index` was dropped. Its file may still exist."""
        return first_index <= self._dropped_through

    def oldest(self) -> Segment:
        """Return the first segment, which the caller must not change. If not intact, it needs repair."""
        return self._segments[0]

    def take_front(self, front: list[Segment]) -> bool:
        """Prepend repaired segments that were skipped at startup (front.py). Return whether any were added.

        Segments that were dropped, but are not unlinked yet, are left out.
        """
        first = self._segments[0]
        front = [segment for segment in front if segment.last_index > self._dropped_through]
        if not front or front[-1].first_index > first.first_index:
            return False

        # If the log has only the end of its first file, the repaired segment replaces that part.
        rest = self._segments[1:] if front[-1].first_index == first.first_index else self._segments
        if not rest or rest[0].previous != front[-1].end:
            return False
        self._replace_segments([*front, *rest])
        return True

    # --- staging file operations -----------------------------------------------------------------

    def _take_operations(self) -> list[Operation]:
        self._stage_append()
        operations, self._operations = self._operations, []
        return operations

    def _stage_append(self) -> None:
        """Combine the pending frames into one Append operation."""
        if self._pending_frames:
            # Each batch runs this, so it inlines `segment.end`, and builds tuples with the faster `make`.
            segment = self._segments[-1]
            point = segment.point(len(segment.last_indexes))
            end = make(Synced, (segment.first_index, segment.end_offsets[-1], point))
            self._operations.append(
                make(Append, (segment.path, self._pending_offset, self._pending_frames, end))
            )
            self._pending_frames = []

    def _seal(self, segment: Segment) -> Segment:
        """Close `segment`, and return its successor, whose file is created in the same batch."""
        segment.closed = True
        self._stage_append()
        self._operations.append(SealSegment(segment.path, segment.end_bytes))
        following = self._add_segment_after(segment)
        self._operations.append(self._plan_create(following))
        return following

    def _add_segment_after(self, segment: Segment) -> Segment:
        """Add an empty segment after `segment`, in memory only."""
        point = segment.end
        path = posixpath.join(self.files.directory, names.segment_name(self.timeline, point.index + 1))
        following = Segment(path, point)
        self._segments = [*self._segments, following]
        self._closed_bytes += segment.end_bytes
        return following

    def _plan_create(self, segment: Segment) -> Create:
        previous = segment.previous
        header = SegmentHeader(
            self.cluster_id, self.timeline, segment.first_index, previous.term, previous.chain
        )
        end = Synced(segment.first_index, SEGMENT_HEADER_BYTES, previous)
        return Create(segment.path, segment_format.encode_header(header), end)

    def _truncate(self, index: int) -> None:
        """Remove the frames after `index` from memory, and stage their removal from the files."""
        assert index >= self.base.index, "a truncation below the log"
        if index >= self.last.index:
            assert index == self.last.index
            return

        self._stage_append()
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
        self._newest_frame = _NO_FRAME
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
        """Return the segments from `segment_at(from_index)` on, oldest first. The last is the open one.

        A quiet store that archives keeps tens of thousands, so frequent work must not list them all.
        """
        segments = self._segments
        first = lookup.number_of(segments, from_index)
        return [segment.info(self._is_sealed(segment)) for segment in segments[first:]]

    def segment_at(self, index: int) -> SegmentInfo:
        """Return the segment that holds, or will hold, `index`; the oldest if `index` precedes the log."""
        segments = self._segments
        segment = segments[lookup.number_of(segments, index)]
        return segment.info(self._is_sealed(segment))

    def next_segment_index(self, index: int) -> int | None:
        """Return the first index of the first segment that begins after `index`, or None."""
        return lookup.next_segment_index(self._segments, index)

    def end_at(self, index: int) -> LogPoint | None:
        """Return the frame end (or base) at `index`, or None if that is inside a frame or outside the log."""
        return lookup.end_at(self._segments, index)

    def sealed_end(self, first_index: int) -> LogPoint | None:
        """Return the end of the segment that begins at `first_index`, or None if it is open or unknown."""
        return lookup.sealed_end(self._segments, first_index)

    def point_before(self, index: int) -> LogPoint:
        """Return the frame end before the frame that holds `index`, or the log's end if no frame holds it."""
        assert index > self.base.index, "below the log"
        return lookup.point_before(self._segments, index)

    def is_cached(self, after_index: int) -> bool:
        """Return whether everything after `after_index` can be read without the disk."""
        return after_index >= self._cache.after

    def read(self, after_index: int, last_index: int) -> bytes:
        """Return the unchecked bytes of the frames in (after_index, last_index]. Both are frame ends.

        This reads the disk only if `is_cached` is False.

        Raises:
            Corrupt: A file is too short. The error's detail has its path.
            Unavailable: The log does not hold the frames, or no longer does.
        """
        after, last, frame = self._newest_frame
        if (after, last) == (after_index, last_index):  # what a leader reads after each put
            return frame

        # Read up to `split` from the files, and the rest from the cache. Retry after a concurrent eviction.
        truncations = self._truncations
        data = None
        while data is None:
            split = min(max(after_index, self._cache.after), last_index)
            pieces = self.locate(after_index, split) if after_index < split else []
            from_disk = [self._read_piece(*piece) for piece in pieces]
            data = self._join_cached(from_disk, split, last_index)

        if truncations != self._truncations:
            raise Unavailable(f"entries {after_index + 1}..{last_index} were truncated while they were read")
        return data

    def read_frames(self, after_index: int, last_index: int) -> tuple[Frame, ...]:
        """Read like `read`, but decode the frames and check every byte.

        A Corrupt error has the file's path in its detail.
        """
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
        """Return the first file in which these frames are corrupt, or else the first file that has any."""
        pieces = self.locate(after_index, last_index)
        for path, offset, length in pieces:
            try:
                frame_format.decode_run(self._read_piece(path, offset, length))
            except Corrupt:
                return path
        first_path, _, _ = pieces[0]
        return first_path

    def locate(self, after_index: int, last_index: int) -> list[tuple[str, int, int]]:
        """Return (path, offset, length) of the frames in (after_index, last_index], for each segment.

        Frames after `synced` may not be in those files yet. Raises Unavailable if the log no longer holds the
        frames.
        """
        return [run.piece for run in lookup.runs(self._segments, after_index, last_index)]

    def _join_cached(self, parts: list[bytes], after_index: int, last_index: int) -> bytes | None:
        """Join `parts` and the cached frames in (after_index, last_index]. Return None after an eviction."""
        if after_index < last_index:
            try:
                for segment, low, high in lookup.runs(self._segments, after_index, last_index):
                    parts += self._cache.get(segment.last_indexes[low:high])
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
        """Return whether the file is final: it is intact, and the writer has moved past its seal."""
        if not (segment.closed and segment.is_intact):
            return False
        truncations_done = self._writer.truncations == self._truncations
        return truncations_done and self._writer.position.segment_first > segment.first_index


def _bytes_before_last(segments: list[Segment]) -> int:
    return sum(segment.end_bytes for segment in segments[:-1])
