"""The memtable: what was written since the last snapshot marker.

Until the first read, it only keeps the frames. To keep rows instead, four new objects each, costs more than
all else that a follower does for them, and a flush takes its rows from the log. The first reader makes the
rows. From then on `apply` writes them immediately, until the next marker.

While it is active, only the event loop writes. Once frozen, it never changes. Any thread may read both.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import itemgetter

from neumann.env.mutex import Mutex
from neumann.format.command import decode_body
from neumann.format.frame import Frame
from neumann.format.ids import LogPoint
from neumann.format.table import Columns
from neumann.storage.machine.apply import Rows, derive_rows

_RUN_ROWS = 2000
_SCAN_RUN_ROWS_MIN, _SCAN_RUN_ROWS_MAX = 32, 512


class KeyOrder:
    """The sorted keys of one memtable. Scans maintain them, so a write pays nothing.

    A memtable never removes a key, and a dictionary keeps the order of insertion. So the length of the sorted
    list tells which keys it lacks. A list is never changed, only replaced, so threads need no lock: a lost
    update only repeats some work.
    """

    def __init__(self) -> None:
        self._keys: list[str] = []

    def runs(self, rows: Rows, start: str, stop: str | None, reverse: bool) -> Iterator[Columns]:
        """The rows of [start, stop) as a source for `merge`. The first runs are short, as most scans are.

        `rows` is the frozen memtable, or a copy of the active one from any time."""
        keys, size = self._including(rows), _SCAN_RUN_ROWS_MIN
        low, high = bisect_left(keys, start), len(keys) if stop is None else bisect_left(keys, stop)
        while low < high:
            size = min(size, high - low)
            if reverse:
                run, high = keys[high - size : high], high - size
            else:
                run, low = keys[low : low + size], low + size
            if len(keys) > len(rows):  # a newer copy was scanned before this one
                run = [key for key in run if key in rows]
            if run:
                yield _columns(rows, run)
            size = min(2 * size, _SCAN_RUN_ROWS_MAX)

    def _including(self, rows: Rows) -> list[str]:
        known = self._keys
        if len(known) >= len(rows):
            return known
        added = sorted(islice(reversed(rows), len(rows) - len(known)))
        if 16 * len(added) > len(known):  # comparing every key is cheaper than so many searches
            keys = sorted(known + added)
        else:
            keys, low = [], 0
            for key in added:
                high = bisect_left(known, key, low)
                keys += known[low:high]
                keys.append(key)
                low = high
            keys += known[low:]
        self._keys = max(self._keys, keys, key=len)
        return keys


class Memtable:
    """The rows of the frames after `first`, the previous marker. `skipped`: entries without effect.

    `size_bytes` is an estimate: the size of those frames' bodies. `is_read`: `rows` was read.
    """

    def __init__(self, first: LogPoint) -> None:
        self.first = first
        self.skipped: list[int] = []
        self.size_bytes = 0
        self.is_read = False
        self.order = KeyOrder()
        self._rows: Rows = {}
        self._unread: deque[tuple[Frame, Sequence[int]]] = deque()
        self._mutex = Mutex()

    @property
    def rows(self) -> Rows:
        """All rows. It takes some milliseconds for 10,000 unread rows."""
        self.is_read = True
        if self._unread:
            with self._mutex:
                while self._unread:  # the event loop may add one concurrently
                    frame, skipped = self._unread[0]
                    derive_rows(frame.header, decode_body(frame.body), frozenset(skipped), self._rows)
                    self._unread.popleft()
        return self._rows

    def note(self, frame: Frame, skipped: Sequence[int], *, is_written: bool = True) -> None:
        """A DATA frame was applied, and its rows are written to `rows` or not. `skipped` is what
        machine.apply_data returned."""
        self.size_bytes += frame.header.body_bytes
        if skipped:
            self.skipped.extend(skipped)
        if not is_written:
            self._unread.append((frame, skipped))


class FrozenMemtable:
    """A memtable that ended at the snapshot marker `point`."""

    def __init__(self, memtable: Memtable, point: LogPoint, time_ns: int) -> None:
        assert point.index > memtable.first.index
        self.first = memtable.first
        self.point = point
        self.time_ns = time_ns
        self.skipped = memtable.skipped
        self.size_bytes = memtable.size_bytes
        self.order = memtable.order
        self._memtable = memtable

    @property
    def is_read(self) -> bool:
        """Whether its rows were read."""
        return self._memtable.is_read

    @property
    def rows(self) -> Rows:
        return self._memtable.rows


def sorted_runs(rows: Rows) -> Iterator[Columns]:
    """All rows in key order. Runs that fit into the processor's cache are written a third faster."""
    keys = sorted(rows)
    for start in range(0, len(keys), _RUN_ROWS):
        yield _columns(rows, keys[start : start + _RUN_ROWS])


def _columns(rows: Rows, keys: list[str]) -> Columns:
    """One tight loop for each step lets the processor fetch many rows from memory at once."""
    versions = itemgetter(*keys)(rows) if len(keys) > 1 else [rows[keys[0]]]
    return Columns(keys, *[tuple(map(itemgetter(field), versions)) for field in range(3)])
