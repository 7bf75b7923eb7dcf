"""An immutable view of all rows at one log index, for point reads, scans, counts and the content digest.

A view combines memtables and table files, and the newest version of a row wins. A deleted row's version is a
tombstone, whose value is None. Any thread may read a view. It keeps its table files open, so they may be
unlinked in the meantime.

Rows are identified and ordered by their *address*, which joins table and key (see `scan_range`). A range is
[start, stop), and a `stop` of None sets no bound. Ranges are read in *runs*: batches of rows in ascending
order, stored as columns.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple, Protocol

from neumann.format.checksum import DIGEST_BYTES
from neumann.format.command import prefix_end, row_key, split_row_key, table_end
from neumann.format.table import Columns, Version, content_bytes, fingerprint_of, fingerprints_of, searchable
from neumann.storage.store.deleted import TOMBSTONES_MIN, DeletedRange, DeletedRanges, subtract
from neumann.storage.store.memtable import FrozenMemtable, KeyOrder
from neumann.storage.store.merge import BLOCKS_PER_READ, merge, without_tombstones
from neumann.storage.store.table_reader import ScanOptions, WouldBlock

_SHORT_SCAN_ROWS = 1000
"""A scan for at most this many rows reads one block at a time. A longer one reads ahead, as a merge does."""
_CACHED_BLOCKS = 4
"""The first blocks of a scan use the cache, because many scans end early despite a high limit."""
_NONBLOCKING_ROWS_MAX = 4096
"""A scan on the event loop may pass this many rows, including tombstones. That takes 1 to 2 ms."""


class SortedRows(Protocol):
    """What a view needs of a table file. `Table` describes the methods."""

    def get(self, key: str, fingerprint: str) -> Version | None: ...

    def get_many(self, keys: Sequence[str], fingerprints: Sequence[str]) -> Iterator[tuple[str, Version]]: ...

    def chunks(
        self,
        start: str,
        stop: str | None,
        reverse: bool,
        blocks_per_read: int,
        cached_blocks: int,
        may_block: bool,
    ) -> Iterator[Columns]: ...


class Skipping(NamedTuple):
    """The state with which a view of a live store skips ranges that hold only tombstones (deleted.py).

    Attributes:
        as_of: A log index up to which the view includes every entry.
        table_ends: For each table file, a log index that none of its entries exceeds. It never rises from a
            newer file to an older one.
        known: The deleted ranges that earlier views have found.
        discovered: Receives the deleted ranges that this view finds.
    """

    as_of: int
    table_ends: Sequence[int]
    known: Sequence[DeletedRange]
    discovered: DeletedRanges


class View:
    """A read-only state of the store.

    `LsmTree.view` returns the live state. To read another snapshot, pass only its table files.
    """

    def __init__(
        self,
        newest: dict[str, Version],
        frozen: Sequence[FrozenMemtable],
        tables: Sequence[SortedRows],
        skipping: Skipping | None = None,
        order: KeyOrder | None = None,
    ) -> None:
        self._newest = newest
        """The rows of the active memtable."""
        self._frozen = frozen
        """The memtables that are being written to table files, newest first."""
        self._tables = tables
        """The table files, newest first."""
        self._skipping = skipping
        self._order = order or KeyOrder()
        """Caches the sorted keys of `_newest` for scans."""

    @property
    def files(self) -> Sequence[SortedRows]:
        """The table files. They never change, and later views have the same objects until a merge."""
        return self._tables

    def get(self, row: str) -> Version | None:
        """Return a row's newest version: a tombstone if the row is deleted, or None if it is unknown."""
        version = self._newest.get(row)
        if version is not None:
            return version
        for frozen in self._frozen:
            version = frozen.rows.get(row)
            if version is not None:
                return version
        if self._tables:
            fingerprint = fingerprint_of(row)
            for table in self._tables:
                version = table.get(row, fingerprint)
                if version is not None:
                    return version
        return None

    def get_many(self, rows: Iterable[str]) -> Iterator[tuple[str, Version]]:
        """Yield (address, version) for each row that `get` would find, in any order.

        This takes one pass over each table file.
        """
        keys = sorted(rows)
        # The rows that were not found yet, in ascending order, each with its fingerprint.
        remaining = dict(zip(keys, searchable(fingerprints_of(keys)), strict=True))

        for memtable in (self._newest, *(frozen.rows for frozen in self._frozen)):
            for row in sorted(remaining.keys() & memtable.keys()):
                del remaining[row]
                yield row, memtable[row]
        for table in self._tables:
            for row, version in table.get_many([*remaining], [*remaining.values()]):
                del remaining[row]
                yield row, version

    def scan(
        self,
        start: str = "",
        stop: str | None = None,
        limit: int | None = None,
        reverse: bool = False,
        bytes_enough: int | None = None,
        may_block: bool = True,
    ) -> list[tuple[str, Version]]:
        """Return up to `limit` live rows of [start, stop), ascending, or with `reverse` from the other end.

        The scan ends early once it has at least two rows whose values together exceed `bytes_enough`. If
        `may_block` is false, it raises WouldBlock instead of reading the disk or passing many rows.
        """
        assert limit is None or limit >= 0
        is_short = limit is not None and limit <= _SHORT_SCAN_ROWS
        reading = ScanOptions(1 if is_short else BLOCKS_PER_READ, _CACHED_BLOCKS, may_block)

        page: list[tuple[str, Version]] = []
        value_bytes = 0
        for run in self._runs(start, stop, reverse, reading):
            versions = zip(run.values, run.revisions, run.times, strict=True)
            rows = zip(run.keys, versions, strict=True)
            wanted = None if limit is None else limit - len(page)
            page.extend(islice(reversed(list(rows)) if reverse else rows, wanted))

            if limit is not None and len(page) >= limit:
                break
            if bytes_enough is not None:
                value_bytes += sum(len(value) for value in run.values if value is not None)
                if value_bytes > bytes_enough and len(page) > 1:
                    break
        return page

    def runs(
        self,
        start: str = "",
        stop: str | None = None,
        *,
        reverse: bool = False,
        blocks_per_read: int = BLOCKS_PER_READ,
        cached_blocks: int = 0,
    ) -> Iterator[Columns]:
        """Yield the live rows of [start, stop) in runs, for callers that read all or decide when to stop.

        With `reverse` the highest run comes first, but each run still ascends. By default this reads as many
        blocks at once as a merge. Only the first `cached_blocks` of each table file use the cache.
        """
        return self._runs(start, stop, reverse, ScanOptions(blocks_per_read, cached_blocks))

    def versions(
        self, start: str, stop: str | None, reverse: bool = False, blocks_per_read: int = 1
    ) -> Iterator[Columns]:
        """Yield runs as `runs` does, but with tombstones, so that a caller can stop among deleted rows."""
        sources = self._memtable_runs(start, stop, reverse)
        sources += [
            table.chunks(start, stop, reverse, *ScanOptions(blocks_per_read)) for table in self._tables
        ]
        return merge(sources, drop_tombstones=False, reverse=reverse)

    def unflushed(self, start: str, stop: str) -> Iterator[Columns]:
        """Yield the newest versions in [start, stop) that are in no table file yet, including tombstones."""
        return merge(self._memtable_runs(start, stop, reverse=False), drop_tombstones=False)

    def tables(self) -> list[str]:
        """Return the sorted names of the tables (not table files) with a live row, at one seek for each."""
        names: list[str] = []
        rows = self.scan(limit=1)
        while rows:
            address, _ = rows[0]
            name, _ = split_row_key(address)
            names.append(name)
            rows = self.scan(table_end(name), limit=1)
        return names

    def count(self, start: str = "", stop: str | None = None) -> int:
        """Count the live rows of [start, stop), by reading them all."""
        return sum(len(run.keys) for run in self.runs(start, stop))

    def content_digest(self) -> bytes:
        """Return the BLAKE2b-256 digest of all live rows, encoded by `content_bytes`."""
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for run in self.runs():
            digest.update(content_bytes(run))
        return digest.digest()

    def _memtable_runs(self, start: str, stop: str | None, reverse: bool) -> list[Iterator[Columns]]:
        """Return a source for `merge` from each memtable that has rows, newest first."""
        memtables = [(self._order, self._newest), *((frozen.order, frozen.rows) for frozen in self._frozen)]
        return [order.runs(rows, start, stop, reverse) for order, rows in memtables if rows]

    def _runs(self, start: str, stop: str | None, reverse: bool, reading: ScanOptions) -> Iterator[Columns]:
        """Merge the memtables and the table files into runs of live rows."""
        sources = self._memtable_runs(start, stop, reverse)
        skipping = self._skipping
        if skipping is None:
            sources += [table.chunks(start, stop, reverse, *reading) for table in self._tables]
            return merge(sources, drop_tombstones=True, reverse=reverse)

        # A deleted range need not be read from a table file that has no write after the range's `as_of`.
        deleted = sorted(known for known in skipping.known if known.stop > start)
        for table, table_end_index in zip(self._tables, skipping.table_ends, strict=True):
            skippable = (known for known in deleted if known.as_of >= table_end_index)
            parts = list(subtract(start, stop, skippable))
            sources.append(_table_runs(table, parts, reverse, reading))

        # The merge keeps the tombstones, so that `_live_runs` can find further deleted ranges.
        runs = merge(sources, drop_tombstones=False, reverse=reverse)
        if not reading.may_block:
            runs = _limit_rows(runs)
        return _live_runs(runs, start, stop, reverse, skipping)


def _limit_rows(runs: Iterator[Columns]) -> Iterator[Columns]:
    """Pass the runs through, and raise WouldBlock once they have too many rows for the event loop."""
    rows = 0
    for run in runs:
        rows += len(run.keys)
        if rows > _NONBLOCKING_ROWS_MAX:
            raise WouldBlock
        yield run


def _table_runs(
    table: SortedRows, parts: list[tuple[str, str | None]], reverse: bool, reading: ScanOptions
) -> Iterator[Columns]:
    """Yield a table file's runs for several ranges, which `parts` lists in ascending order."""
    for start, stop in reversed(parts) if reverse else parts:
        yield from table.chunks(start, stop, reverse, *reading)


def _live_runs(
    runs: Iterator[Columns], start: str, stop: str | None, reverse: bool, skipping: Skipping
) -> Iterator[Columns]:
    """Yield the runs without their tombstones, and record each long stretch of only tombstones.

    As the scan proceeds, [start, stop) shrinks to the range that it has not returned yet. Appending a NUL to
    a key gives the next possible key.
    """
    tombstones = 0  # since the last run with a live row
    highest_key = ""

    def record_if_long(low: str, high: str | None) -> None:
        if tombstones >= TOMBSTONES_MIN:
            end = highest_key + "\0" if high is None else high
            skipping.discovered.add(DeletedRange(low, end, skipping.as_of))

    for run in runs:
        live = without_tombstones(run)
        highest_key = max(highest_key, run.keys[-1])
        if not live.keys:
            tombstones += len(run.keys)
            continue

        # A live row ends the current stretch of tombstones.
        live_start, live_stop = live.keys[0], live.keys[-1] + "\0"
        if reverse:
            record_if_long(live_stop, stop)
            stop = live_start
        else:
            record_if_long(start, live_start)
            start = live_stop
        tombstones = 0
        yield live
    record_if_long(start, stop)


def scan_range(table: str, start: str, stop: str, prefix: str) -> tuple[str, str]:
    """Convert the key bounds of a scan in `table` to a range of addresses, [start, stop).

    An empty `stop` or `prefix` sets no bound.
    """
    ends = [row_key(table, key) for key in (stop, prefix_end(prefix)) if key]
    return row_key(table, max(start, prefix)), min(ends, default=table_end(table))
