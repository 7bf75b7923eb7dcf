"""The memtable: what was written since the last snapshot marker.

Until the first read, it only keeps the frames. To keep rows instead, four new objects each, costs more than
all else that a follower does for them, and a flush takes its rows from the log. The first reader makes the
rows. From then on `apply` writes them immediately, until the next marker.

While it is active, only the event loop writes. Once frozen, it never changes. Any thread may read both.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from operator import itemgetter

from neumann.env.mutex import Mutex
from neumann.format.command import decode_body
from neumann.format.frame import Frame
from neumann.format.ids import LogPoint
from neumann.format.table import NO_ROWS, Columns
from neumann.machine.apply import Rows, derive_rows

_RUN_ROWS = 2000


class Memtable:
    """The rows of the frames after `first`, the previous marker. `skipped`: entries without effect.

    `size_bytes` is an estimate: the size of those frames' bodies. `is_read`: `rows` was read.
    """

    def __init__(self, first: LogPoint) -> None:
        self.first = first
        self.skipped: list[int] = []
        self.size_bytes = 0
        self.is_read = False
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
        self._memtable = memtable

    @property
    def is_read(self) -> bool:
        """Whether its rows were read."""
        return self._memtable.is_read

    @property
    def rows(self) -> Rows:
        return self._memtable.rows

    @cached_property
    def columns(self) -> Columns:
        """All rows in order. They are sorted at the first call."""
        return sorted_columns(self.rows)


def sorted_columns(rows: Rows, keys: Iterable[str] | None = None) -> Columns:
    """The rows of a dictionary in key order; with `keys`, only those."""
    in_order = sorted(rows if keys is None else keys)
    return _columns(rows, in_order) if in_order else NO_ROWS


def sorted_runs(rows: Rows) -> Iterator[Columns]:
    """The same in runs that fit into the processor's cache. That makes writing them a third faster."""
    keys = sorted(rows)
    for start in range(0, len(keys), _RUN_ROWS):
        yield _columns(rows, keys[start : start + _RUN_ROWS])


def _columns(rows: Rows, keys: list[str]) -> Columns:
    """One tight loop for each step lets the processor fetch many rows from memory at once."""
    versions = itemgetter(*keys)(rows) if len(keys) > 1 else [rows[keys[0]]]
    return Columns(keys, *[tuple(map(itemgetter(field), versions)) for field in range(3)])
