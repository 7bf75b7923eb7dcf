"""`LsmTree` holds the live rows of a node, and serves its reads.

A read searches these levels, from newest to oldest:

    active memtable  ->  frozen memtables, newest first  ->  table files of the manifest, newest first

The first level that has a row has its newest `Version`: (packed value, revision, time). A version whose value
is None is a tombstone, and means that the row is deleted. A `row` parameter is the row's address, which joins
its table and its key.

The `peek` methods never wait for the disk, so the event loop may call them. If a disk read is needed, they
report that, and the caller can use a `get` method or a view in an I/O thread.

Only the event loop changes the tree. It writes rows into `active`, calls `freeze` at a snapshot marker, and
calls `adopt` once checkpoint.py has written that snapshot.
"""

import posixpath
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple, NoReturn

from neumann.env import Disk
from neumann.errors import Corrupt, Unavailable
from neumann.format import names
from neumann.format.ids import LogPoint
from neumann.format.manifest import Manifest, TableRef
from neumann.format.table import Version, fingerprint_of
from neumann.storage.store.cache import BlockCache, RowCache
from neumann.storage.store.deleted import DeletedRanges
from neumann.storage.store.memtable import FrozenMemtable, Memtable
from neumann.storage.store.table_reader import COLD, PeekResult, Table, WouldBlock
from neumann.storage.store.view import Skipping, View


class _Levels(NamedTuple):
    """All levels in one immutable value, which the event loop replaces as a whole.

    An I/O thread that holds this value can therefore read undisturbed while the loop continues.
    """

    active: Memtable
    frozen: tuple[FrozenMemtable, ...]
    tables: tuple[Table, ...]


class _ReleasedMemtable(Memtable):
    """The active memtable of a released tree, which refuses to be read.

    Every read begins at the active memtable, so none can mistake a released tree for an empty one.
    """

    @property
    def rows(self) -> NoReturn:
        raise Unavailable("this store is closed", remedy="open it again")


class LsmTree:
    """The memtables, table files and caches of one store. Create it with `open`.

    Attributes:
        manifest: The newest adopted manifest, which describes the snapshot that the table files form.
        cache: The cache of blocks, with three quarters of `cache_bytes_max`.
        rows: The cache of single rows from table files, with the remaining quarter.
    """

    def __init__(self, disk: Disk, directory: str, manifest: Manifest, cache_bytes_max: int) -> None:
        self.directory = directory
        self.manifest = manifest
        self.cache = BlockCache(cache_bytes_max - cache_bytes_max // 4)
        self.rows = RowCache(cache_bytes_max // 4)
        self._disk = disk
        self._deleted = DeletedRanges()
        self._table_ends = (manifest.point.index,) * len(manifest.tables)
        """For each table file, an upper bound on the log indexes of its writes."""
        self._levels = _Levels(Memtable(manifest.point), frozen=(), tables=())

    @classmethod
    def open(cls, disk: Disk, directory: str, manifest: Manifest, cache_bytes_max: int) -> LsmTree:
        """Open the snapshot that `manifest` describes, without replaying the log after it.

        Raises Corrupt if a table file is missing, or is not the one that the manifest lists.
        """
        store = cls(disk, directory, manifest, cache_bytes_max)
        store._levels = store._levels._replace(tables=store.open_tables(manifest))
        return store

    @property
    def active(self) -> Memtable:
        """The memtable that receives the applied writes. `freeze` replaces it."""
        return self._levels.active

    @property
    def tables(self) -> tuple[Table, ...]:
        """The table files of the manifest, newest first."""
        return self._levels.tables

    @property
    def disk_bytes(self) -> int:
        """The size of the manifest's table files on disk."""
        return sum(table.file_bytes for table in self.tables)

    @property
    def backlog(self) -> int:
        """The number of frozen memtables that are not yet part of the manifest."""
        return len(self._levels.frozen)

    @property
    def memtable_bytes(self) -> int:
        """The estimated size of all memtables together."""
        return self.active.size_bytes + sum(frozen.size_bytes for frozen in self._levels.frozen)

    @property
    def largest_frozen_bytes(self) -> int:
        """The estimated size of the largest memtable that waits for its flush, or 0."""
        return max((frozen.size_bytes for frozen in self._levels.frozen), default=0)

    # --- Reading ---------------------------------------------------------------------------------

    def peek(self, row: str, tries_page_cache: bool = False) -> PeekResult:
        """Return a row's newest version without waiting for the disk.

        Returns the tombstone for a deleted row, None if there is certainly no version, and COLD if only a
        disk read can tell. See `Table.peek` for `tries_page_cache`.
        """
        # Read the cache's version before the levels, so that `RowCache.put` notices a concurrent `adopt`.
        cache_version, levels = self.rows.version, self._levels
        newest = self._find_in_memory(row, levels)
        if newest is not None or not levels.tables:
            return newest

        fingerprint = fingerprint_of(row)
        for table in levels.tables:
            peeked = table.peek(row, fingerprint, tries_page_cache)
            if peeked is COLD:
                return COLD
            if peeked is not None:
                self._cache_row(row, peeked, cache_version)
                return peeked
        return None

    def peek_some(self, rows: Sequence[str], bytes_max: int) -> tuple[list[Version | None], int] | None:
        """Look up several rows without waiting for the disk, or return None if any needs a disk read.

        Returns their versions, with None for an absent or deleted row, and the total size of their values.
        The list ends early, after the row that takes this size over `bytes_max`.
        """
        # HOT PATH. A row that was written or read recently costs no Python call.
        get_written = self._levels.active.rows.get
        get_cached = self.rows.young().get
        # A frozen memtable may have a newer version than the row cache.
        is_cache_current = not self._levels.frozen

        versions: list[Version | None] = []
        hits = size = 0
        for row in rows:
            version = get_written(row)
            if version is None:
                if is_cache_current and (version := get_cached(row)) is not None:
                    hits += 1
                # Reading one row from the page cache costs less than the switch to an I/O thread. Reading
                # many would stall the event loop.
                elif (peeked := self.peek(row, tries_page_cache=len(rows) == 1)) is COLD:
                    return None
                else:
                    version = peeked

            # This repeats `_live_versions`, which would need a generator that is resumed for each row.
            if version is None or (value := version[0]) is None:
                versions.append(None)
                continue
            versions.append(version)
            size += len(value)
            if size > bytes_max:
                break

        self.rows.hits += hits
        return versions, size

    def get_some(self, rows: Sequence[str], bytes_max: int) -> list[Version | None]:
        """Return the same versions as `peek_some`, but read the disk if necessary. Thread-safe."""
        return _live_versions(map(self.get, rows), bytes_max)

    def get_some_later(self, rows: Sequence[str], bytes_max: int) -> Callable[[], list[Version | None]]:
        """Return a function with which any thread can later read what `get_some` would return now.

        Call this on the event loop, between two frames. The function reads each block at most once, unless
        the values exceed `bytes_max`.
        """
        cache_version, levels = self.rows.version, self._levels
        known = {row: version for row in rows if (version := self._find_in_memory(row, levels)) is not None}
        files = View({}, (), levels.tables)

        def read() -> list[Version | None]:
            size = 0
            for row, version in files.get_many(row for row in rows if row not in known):
                known[row] = version
                self._cache_row(row, version, cache_version)
                size += len(version[0] or b"")
                if size > bytes_max:  # The pass has its own order, so it may have skipped an earlier row.
                    return _live_versions((known.get(row) or files.get(row) for row in rows), bytes_max)
            return _live_versions(map(known.get, rows), bytes_max)

        return read

    def get(self, row: str) -> Version | None:
        """Return the same version as `peek`, but read the disk if necessary. Thread-safe."""
        cache_version, levels = self.rows.version, self._levels
        newest = self._find_in_memory(row, levels)
        if newest is not None or not levels.tables:
            return newest

        fingerprint = fingerprint_of(row)
        for table in levels.tables:
            newest = table.get(row, fingerprint)
            if newest is not None:
                self._cache_row(row, newest, cache_version)
                return newest
        return None

    def unflushed_rows(self) -> Iterator[str]:
        """Yield the addresses of the rows in all memtables. Use this on the event loop, in a single step."""
        yield from self.active.rows
        for memtable in self._levels.frozen:
            yield from memtable.rows

    def _find_in_memory(self, row: str, levels: _Levels) -> Version | None:
        """Look up a row in the memtables, and then in the row cache."""
        newest = levels.active.rows.get(row)
        if newest is not None:
            return newest
        for memtable in levels.frozen:
            newest = memtable.rows.get(row)
            if newest is not None:
                return newest
        return self.rows.get(row)

    def _cache_row(self, row: str, newest: Version, cache_version: int) -> None:
        """Cache a row that was read from a table file. Skip a tombstone, because a merge may drop it."""
        if newest[0] is not None:
            self.rows.put(row, newest, cache_version)

    def view(self) -> View:
        """Return an immutable view of the current state, which any thread may read later.

        Call this on the event loop, between two frames. It copies the active memtable, which takes about 50
        microseconds for 10,000 rows.
        """
        return self._view(self.active.rows.copy())

    def peek_scan(
        self, start: str, stop: str, limit: int, reverse: bool, bytes_enough: int
    ) -> list[tuple[str, Version]] | None:
        """Return the result of `view().scan(...)`, or None if that needs the disk or much time.

        Call this only on the event loop. There the memtable cannot change during the scan, so it is not
        copied.
        """
        if self._levels.frozen:  # each may still have to be decoded and sorted
            return None
        try:
            view = self._view(self.active.rows)
            return view.scan(start, stop, limit, reverse, bytes_enough, may_block=False)
        except WouldBlock:
            return None

    def _view(self, active_rows: dict[str, Version]) -> View:
        active, frozen, tables = self._levels
        skipping = Skipping(active.first.index, self._table_ends, self._deleted.known, self._deleted)
        return View(active_rows, frozen, tables, skipping, active.order)

    # --- Changing the levels and their files -----------------------------------------------------

    def freeze(self, point: LogPoint, time_ns: int) -> FrozenMemtable:
        """End the active memtable at a snapshot marker, and begin the next one after it."""
        active, frozen, tables = self._levels
        ended = FrozenMemtable(active, point, time_ns)
        self._levels = _Levels(Memtable(point), (ended, *frozen), tables)
        return ended

    def open_tables(self, manifest: Manifest) -> tuple[Table, ...]:
        """Return the table files of a manifest, and open those that are not open yet. Thread-safe."""
        open_already = {table.ref.digest: table for table in self._levels.tables}
        return tuple(
            open_already.get(ref.digest) or self._open_table(ref, manifest) for ref in manifest.tables
        )

    def _open_table(self, ref: TableRef, manifest: Manifest) -> Table:
        path = posixpath.join(self.directory, names.table_name(ref.digest))
        if not self._disk.exists(path):
            raise Corrupt(
                f"{path} is missing, and the manifest of snapshot {manifest.snapshot_id} names it",
                detail={"path": path},
            )
        return Table(self._disk, path, ref, self.cache)

    def reopen(self, digest: bytes) -> None:
        """Open a table file again after a repair has replaced the corrupt file. Thread-safe."""
        for table in self._levels.tables:
            if table.ref.digest == digest:
                table.reopen()

    def adopt(self, manifest: Manifest, tables: tuple[Table, ...] | None = None) -> None:
        """Switch to a newer manifest, and drop the frozen memtables that it includes.

        Pass the `tables` that `open_tables` returned in an I/O thread. Without them, this method opens the
        files itself.
        """
        assert manifest.point.index >= self.manifest.point.index
        opened = self.open_tables(manifest) if tables is None else tables
        assert [table.ref for table in opened] == list(manifest.tables)

        # The row cache may hold older versions of the flushed rows. Drop those while the memtables still hide
        # them.
        active, frozen, _ = self._levels
        for memtable in frozen:
            if memtable.point.index <= manifest.point.index:
                self.rows.forget(memtable.rows if memtable.is_read else None)

        unflushed = tuple(memtable for memtable in frozen if memtable.point.index > manifest.point.index)
        self._levels = _Levels(active, unflushed, opened)
        self._table_ends = self._next_table_ends(manifest, frozen)
        self.manifest = manifest

    def _next_table_ends(self, manifest: Manifest, frozen: Sequence[FrozenMemtable]) -> tuple[int, ...]:
        """Compute `_table_ends` for the manifest that is being adopted."""
        index = manifest.point.index
        before_flush = next(
            (memtable.first.index for memtable in frozen if memtable.point.index == index), index
        )
        current_ends = dict(zip(self.manifest.tables, self._table_ends, strict=True))

        # Only the newest file can hold the last flush. A new file below it is the output of a merge, and ends
        # where that flush begins, or earlier.
        ends = (
            current_ends.get(ref, index if position == 0 else before_flush)
            for position, ref in enumerate(manifest.tables)
        )
        # No file ends later than a newer one.
        return tuple(accumulate(ends, min))

    def release(self) -> None:
        """Drop the memtables, the caches and the table files, so that later reads raise Unavailable.

        A read that another thread has begun keeps its levels, and their files close when it ends.
        """
        self._levels = _Levels(_ReleasedMemtable(self.manifest.point), frozen=(), tables=())
        self.cache = BlockCache(0)
        self.rows.forget(None)

    def collect(self, keep: Collection[bytes]) -> list[str]:
        """Unlink the table files whose digests are neither in the manifest nor in `keep`; return their names.

        Any thread may call this, but not while a job writes a table file, because nothing lists its output
        yet.
        """
        needed = {ref.digest for ref in self.manifest.tables} | set(keep)
        unlinked = []
        for name in self._disk.list(self.directory):
            digest = names.parse_table(name)
            if digest is not None and digest not in needed:
                self._disk.unlink(posixpath.join(self.directory, name))
                unlinked.append(name)
        return unlinked


__all__ = ["COLD", "LsmTree"]


def _live_versions(newest: Iterable[Version | None], bytes_max: int) -> list[Version | None]:
    """Replace tombstones by None. Stop after the version with which the values exceed `bytes_max`."""
    versions: list[Version | None] = []
    size = 0
    for version in newest:
        if version is None or (value := version[0]) is None:
            versions.append(None)
            continue
        versions.append(version)
        size += len(value)
        if size > bytes_max:
            break
    return versions
