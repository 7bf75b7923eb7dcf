"""The state at one index: point reads, scans, counts and the content digest.

A view never changes, and any thread may read it. It keeps its tables open, so their files may be unlinked
in the meantime. Rows come in key order; a scan never returns tombstones.
"""

from __future__ import annotations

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
from neumann.storage.store.table_reader import Reading, WouldBlock

_SHORT_SCAN_ROWS = 1000
"""A scan for at most this many rows reads one block at a time. A longer one reads ahead, as a merge does."""
_CACHED_BLOCKS = 4
"""The first blocks of a scan use the cache, because many scans end early despite a high limit."""
_NONBLOCKING_ROWS_MAX = 4096
"""A scan on the event loop may pass this many rows, including tombstones. That takes 1 to 2 ms."""


class SortedRows(Protocol):
    """What a view needs of a table file. `Table` describes the methods."""

    def get(self, key: str, mark: str) -> Version | None: ...

    def get_many(self, keys: Sequence[str], marks: Sequence[str]) -> Iterator[tuple[str, Version]]: ...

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
    """What a view of a live store needs to skip deleted ranges (deleted.py).

    The view includes every entry up to `as_of`. `table_ends` has, for each table file, an index that none of
    its entries exceeds; it never rises from a newer file to an older one. `known` are the ranges that earlier
    views found, and `discovered` takes those of this one.
    """

    as_of: int
    table_ends: Sequence[int]
    known: Sequence[DeletedRange]
    discovered: DeletedRanges


class View:
    """LsmTree.view makes one. To read a snapshot that is not live, make one from its tables alone."""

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
        """The row's newest version: the tombstone if the row is deleted, None if it is unknown."""
        version = self._newest.get(row)
        if version is not None:
            return version
        for frozen in self._frozen:
            version = frozen.rows.get(row)
            if version is not None:
                return version
        if self._tables:
            mark = fingerprint_of(row)
            for table in self._tables:
                version = table.get(row, mark)
                if version is not None:
                    return version
        return None

    def get_many(self, rows: Iterable[str]) -> Iterator[tuple[str, Version]]:
        """What `get` finds for these rows, in any order, with one pass over each table file."""
        keys = sorted(rows)
        unknown = dict(zip(keys, searchable(fingerprints_of(keys)), strict=True))
        for memtable in (self._newest, *(frozen.rows for frozen in self._frozen)):
            for row in sorted(unknown.keys() & memtable.keys()):
                del unknown[row]
                yield row, memtable[row]
        for table in self._tables:
            for row, version in table.get_many([*unknown], [*unknown.values()]):
                del unknown[row]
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
        """Live rows of [start, stop), at most `limit`, in ascending order, or in reverse from the other end.

        It ends early once it has at least two rows whose values together exceed `bytes_enough`.
        Unless it `may_block`, WouldBlock if it needs the disk or passes many rows.
        """
        assert limit is None or limit >= 0
        value_bytes = 0
        blocks_per_read = 1 if limit is not None and limit <= _SHORT_SCAN_ROWS else BLOCKS_PER_READ
        page: list[tuple[str, Version]] = []
        for run in self._runs(start, stop, reverse, Reading(blocks_per_read, _CACHED_BLOCKS, may_block)):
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
        """The live rows of [start, stop) in runs of columns, for callers that read all rows or stop by
        themselves.

        Each run ascends; in reverse the runs themselves descend. By default it reads as many blocks at once
        as a merge. Only the first `cached_blocks` of each table file use the cache.
        """
        return self._runs(start, stop, reverse, Reading(blocks_per_read, cached_blocks))

    def versions(
        self, start: str, stop: str | None, reverse: bool = False, blocks_per_read: int = 1
    ) -> Iterator[Columns]:
        """Like `runs`, but including tombstones, so that a caller can stop among many deleted rows."""
        sources = self._memtable_runs(start, stop, reverse)
        sources += [table.chunks(start, stop, reverse, *Reading(blocks_per_read)) for table in self._tables]
        return merge(sources, drop_tombstones=False, reverse=reverse)

    def unflushed(self, start: str, stop: str) -> Iterator[Columns]:
        """The newest versions in [start, stop) that are in no table file yet, including tombstones."""
        return merge(self._memtable_runs(start, stop, False), drop_tombstones=False)

    def tables(self) -> list[str]:
        """Names of the tables that hold a live row, in order; costs one seek for each table."""
        names: list[str] = []
        rows = self.scan(limit=1)
        while rows:
            names.append(split_row_key(rows[0][0])[0])
            rows = self.scan(table_end(names[-1]), limit=1)
        return names

    def count(self, start: str = "", stop: str | None = None) -> int:
        """The number of live rows; reads them all."""
        return sum(len(run.keys) for run in self.runs(start, stop))

    def content_digest(self) -> bytes:
        """BLAKE2b-256 over all live rows, in the layout of format.table.content_bytes."""
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for run in self.runs():
            digest.update(content_bytes(run))
        return digest.digest()

    def _memtable_runs(self, start: str, stop: str | None, reverse: bool) -> list[Iterator[Columns]]:
        memtables = [(self._order, self._newest), *((frozen.order, frozen.rows) for frozen in self._frozen)]
        return [order.runs(rows, start, stop, reverse) for order, rows in memtables if rows]

    def _runs(self, start: str, stop: str | None, reverse: bool, reading: Reading) -> Iterator[Columns]:
        sources = self._memtable_runs(start, stop, reverse)
        skipping = self._skipping
        if skipping is None:
            sources += [table.chunks(start, stop, reverse, *reading) for table in self._tables]
            return merge(sources, drop_tombstones=True, reverse=reverse)
        deleted = sorted(known for known in skipping.known if known.stop > start)
        for table, end in zip(self._tables, skipping.table_ends, strict=True):
            parts = list(subtract(start, stop, (known for known in deleted if known.as_of >= end)))
            sources.append(_table_runs(table, parts, reverse, reading))
        runs = merge(sources, drop_tombstones=False, reverse=reverse)
        return _live_runs(runs if reading.may_block else _bounded(runs), start, stop, reverse, skipping)


def _bounded(runs: Iterator[Columns]) -> Iterator[Columns]:
    rows = 0
    for run in runs:
        if (rows := rows + len(run.keys)) > _NONBLOCKING_ROWS_MAX:
            raise WouldBlock
        yield run


def _table_runs(
    table: SortedRows, parts: list[tuple[str, str | None]], reverse: bool, reading: Reading
) -> Iterator[Columns]:
    for start, stop in reversed(parts) if reverse else parts:
        yield from table.chunks(start, stop, reverse, *reading)


def _live_runs(
    runs: Iterator[Columns], start: str, stop: str | None, reverse: bool, skipping: Skipping
) -> Iterator[Columns]:
    """Drop the tombstones of a scan, and remember each long stretch that had nothing else.

    `start` and `stop` close in on what the scan has not returned yet. `key + "\\0"` is the next key.
    """
    tombstones, highest = 0, ""

    def remember(low: str, high: str | None) -> None:
        if tombstones >= TOMBSTONES_MIN:
            skipping.discovered.add(
                DeletedRange(low, highest + "\0" if high is None else high, skipping.as_of)
            )

    for run in runs:
        live = without_tombstones(run)
        highest = max(highest, run.keys[-1])
        if not live.keys:
            tombstones += len(run.keys)
            continue
        first, after = live.keys[0], live.keys[-1] + "\0"
        if reverse:
            remember(after, stop)
            stop = first
        else:
            remember(start, first)
            start = after
        tombstones = 0
        yield live
    remember(start, stop)


def scan_range(table: str, start: str, stop: str, prefix: str) -> tuple[str, str]:
    """The first row address of a scan, and its exclusive end. An empty `stop` or `prefix` sets no bound."""
    ends = [row_key(table, key) for key in (stop, prefix_end(prefix)) if key]
    return row_key(table, max(start, prefix)), min(ends, default=table_end(table))
