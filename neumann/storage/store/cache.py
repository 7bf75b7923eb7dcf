"""The part of the tables that is kept in memory, bounded in bytes: decoded blocks, filters and single rows.

`BlockCache` helps close gets and short scans; it drops the least recently used entry first. It takes a
block only at the second lookup, so scattered reads displace nothing. `RowCache` helps rows that are read
again and again, wherever they are: it pays only for the row, and not for the neighbours in its block. The
event loop looks into both while I/O threads fill them; no mutex is held during a read.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence

from neumann.env.mutex import Mutex
from neumann.format.table import PRINT_BYTES, Columns, Version

_BLOCK_ROW_BYTES = 200
"""What a row of a decoded block costs CPython besides its bytes: four objects, and their slots."""
_ROW_BYTES = 320
"""What a single row costs besides its bytes: five objects, and its slot in a dictionary."""
_FINGERPRINTS_BYTES = 82
"""What the fingerprints of a block cost besides their bytes: an object, and its slot."""

BlockId = tuple[bytes, int]
"""(digest of the table, number of the block)."""


class BlockCache:
    """At most `bytes_max` of decoded blocks and filters. `hits` and `misses` count lookups of blocks."""

    def __init__(self, bytes_max: int) -> None:
        assert bytes_max >= 0
        self.bytes_max = bytes_max
        self.size_bytes = 0
        self.hits = 0
        self.misses = 0
        self._entries: OrderedDict[BlockId, tuple[Columns, int]] = OrderedDict()
        self._read_lately: set[BlockId] = set()
        self._read_lately_bytes = 0
        self._fingerprints: deque[tuple[list[str | None], int, int, int]] = deque()
        self._fingerprints_bytes = 0
        self._mutex = Mutex()

    def block(self, block: BlockId) -> Columns | None:
        """The rows of the block; None if it is not cached."""
        if block not in self._entries:
            return None
        with self._mutex:
            entry = self._entries.get(block)
            if entry is None:
                return None
            self._entries.move_to_end(block)
        self.hits += 1
        return entry[0]

    def note_read(self, block: BlockId, raw_bytes: int) -> bool:
        """A lookup had to read this block. True if that also happened recently: then it is worth keeping.

        It needs no mutex. A race between threads can only make a block come in one lookup sooner or later.
        """
        self.misses += 1
        if block in self._read_lately:
            return True
        self._read_lately.add(block)
        self._read_lately_bytes += raw_bytes
        if self._read_lately_bytes > self.bytes_max - self._fingerprints_bytes:
            self._read_lately, self._read_lately_bytes = set(), 0
        return False

    def put_rows(self, block: BlockId, rows: Columns, raw_bytes: int) -> None:
        """Keep the rows of a block. The least recently used blocks are evicted."""
        cost = raw_bytes + _BLOCK_ROW_BYTES * len(rows.keys)
        with self._mutex:
            if cost <= self.bytes_max and block not in self._entries:
                self._entries[block] = rows, cost
                self.size_bytes += cost
                self._evict()

    def keep_fingerprints(self, kept: list[str | None], first: int, fingerprints: Sequence[str]) -> None:
        """Put the fingerprints of some blocks into a table's own list, from position `first` on, where a
        lookup finds them without a search. They get at most half of the cache. The oldest are evicted first,
        and their slots are None again."""
        cost = PRINT_BYTES * sum(map(len, fingerprints)) + _FINGERPRINTS_BYTES * len(fingerprints)
        with self._mutex:
            if cost > self.bytes_max // 2:
                return
            kept[first : first + len(fingerprints)] = fingerprints
            self._fingerprints.append((kept, first, len(fingerprints), cost))
            self._fingerprints_bytes += cost
            self.size_bytes += cost
            while self._fingerprints_bytes > self.bytes_max // 2:
                old, position, count, old_bytes = self._fingerprints.popleft()
                old[position : position + count] = [None] * count
                self._fingerprints_bytes -= old_bytes
                self.size_bytes -= old_bytes
            self._evict()

    def _evict(self) -> None:
        while self.size_bytes > self.bytes_max and self._entries:
            _, (_, evicted_bytes) = self._entries.popitem(last=False)
            self.size_bytes -= evicted_bytes


class RowCache:
    """At most `bytes_max` of rows that were found in tables. `hits` counts successful lookups.

    There are two generations. New entries go to the young one. When that fills half of the cache, it becomes
    the old one, and the previous old one is dropped. So a lookup is one or two dictionary lookups, without
    the mutex.

    When a newer table with a changed row comes into use, the row is dropped from the cache and `version` goes
    up. So a reader that still used the older tables can't put the old row back.
    """

    def __init__(self, bytes_max: int) -> None:
        self.hits = 0
        self.version = 0
        self._half_bytes = bytes_max // 2
        self._young: dict[str, Version] = {}
        self._old: dict[str, Version] = {}
        self._young_bytes = 0
        self._mutex = Mutex()

    def get(self, row: str) -> Version | None:
        """The row's version in the tables, or None if it is not cached."""
        version = self.version
        cached = self._young.get(row)
        if cached is None:
            cached = self._old.get(row)
            if cached is None:
                return None
            self.put(row, cached, version)
        self.hits += 1
        return cached

    def young(self) -> Mapping[str, Version]:
        """The rows that were read recently. A caller that finds one here adds to `hits`."""
        return self._young

    def put(self, row: str, cached: Version, version: int) -> None:
        """Keep a row. `version` is this cache's version from before the caller took the tables."""
        cost = len(row) + len(cached[0] or b"") + _ROW_BYTES
        if cost > self._half_bytes:
            return
        with self._mutex:
            if version != self.version or row in self._young:
                return
            if self._young_bytes + cost > self._half_bytes:
                self._old, self._young, self._young_bytes = self._young, {}, 0
            self._young[row] = cached
            self._young_bytes += cost

    def forget(self, rows: Mapping[str, object] | None) -> None:
        """Drop these rows, because newer tables have them. Call this before those tables come into use.
        None: all, because the memtable was never read, so the changed rows are unknown."""
        with self._mutex:
            self.version += 1
            if rows is None:
                self._old, self._young, self._young_bytes = {}, {}, 0
                return
            for generation in (self._young, self._old):
                for row in generation.keys() & rows.keys():
                    del generation[row]
