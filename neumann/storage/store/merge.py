"""Merges sorted sources of rows, newest first. The result has the newest version of each address, in order.

It merges whole runs, not single rows. Each source has a current run. The smallest of these runs' last
addresses is a bound: up to it, all rows are at hand. Those rows are joined, oldest source first, and their
positions are sorted by address. The sort benefits from stretches that are sorted already, and it is stable,
so the newest of equal addresses comes last. Measured, this is three times as fast as a heap, because C does
all the work on rows, and runs of a few blocks stay in the processor's cache. In reverse it works the same
from the other end.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import compress
from operator import eq, itemgetter, ne

from neumann.format.table import NO_ROWS, Columns, concatenate

BLOCKS_PER_READ = 4
"""How many blocks of each source a merge of whole tables reads at once."""


def merge(
    sources: Sequence[Iterator[Columns]], *, drop_tombstones: bool, reverse: bool = False
) -> Iterator[Columns]:
    """Yield runs of rows; each run ascends. In reverse the runs descend; so must those of the sources."""
    waiting = [_Source(source, reverse) for source in sources]
    while waiting := [source for source in waiting if source.has_rows()]:
        if reverse:
            bound = max(source.rows.keys[0] for source in waiting)
        else:
            bound = min(source.rows.keys[-1] for source in waiting)
        complete = [taken for source in waiting if (taken := source.take(bound)).keys]
        merged = complete[0] if len(complete) == 1 else _newest(complete)
        if drop_tombstones:
            merged = without_tombstones(merged)
        if merged.keys:
            yield merged


class _Source:
    """One source. Of its current run, the rows low to high-1 are left."""

    __slots__ = ("_reverse", "_runs", "high", "low", "rows")

    def __init__(self, runs: Iterator[Columns], reverse: bool) -> None:
        self._runs = runs
        self._reverse = reverse
        self.rows, self.low, self.high = NO_ROWS, 0, 0

    def has_rows(self) -> bool:
        """Reads the next run only now, because a short scan often ends before it."""
        if self.low == self.high:
            self.rows = next(self._runs, NO_ROWS)
            self.low, self.high = 0, len(self.rows.keys)
        return self.low < self.high

    def take(self, bound: str) -> Columns:
        """Remove and return the rows up to the bound, the bound included. Each row is copied only once."""
        rows, low, high = self.rows, self.low, self.high
        if self._reverse:
            low = self.high = bisect_left(rows.keys, bound, low, high)
        else:
            high = self.low = bisect_right(rows.keys, bound, low, high)
        return rows if high - low == len(rows.keys) else rows.cut(low, high)


def _newest(runs: list[Columns]) -> Columns:
    """One run, with the newest version of each address. `runs` come newest first."""
    joined = concatenate(runs[::-1])
    positions = sorted(range(len(joined.keys)), key=joined.keys.__getitem__)
    keys = itemgetter(*positions)(joined.keys)
    if any(map(eq, keys, keys[1:])):
        is_newest = [*map(ne, keys, keys[1:]), True]
        positions, keys = list(compress(positions, is_newest)), tuple(compress(keys, is_newest))
        if len(keys) == 1:
            return joined.cut(positions[0], positions[0] + 1)
    gather = itemgetter(*positions)
    return Columns(keys, gather(joined.values), gather(joined.revisions), gather(joined.times))


def without_tombstones(rows: Columns) -> Columns:
    if not rows.count_tombstones():
        return rows
    is_live = [value is not None for value in rows.values]
    keys, values, revisions, times = rows
    return Columns(
        list(compress(keys, is_live)),
        list(compress(values, is_live)),
        list(compress(revisions, is_live)),
        list(compress(times, is_live)),
    )
