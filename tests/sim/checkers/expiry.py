"""Rows that expire: the leader deletes none before its time is over, and locks pass to higher numbers only.

A record says how many seconds a row has. They are counted in true time, from when any node first committed
the record, or its origin, to when any node first committed the delete. A node without ports counts those of
an earlier start by its wall clock: from the record's log time, with the highest reading of this start.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack

from neumann.format.command import BATCH, EXPIRY_TABLE, PUT
from neumann.format.frame import FrameHeader, Kind
from tests.sim.checkers.committed import Committed
from tests.sim.checkers.violation import require
from tests.sim.model import APPLIED

GUARDED = "guarded"
"""Only the holder of a lock writes to this table: lists that begin with the lock's number."""
_NAME = EXPIRY_TABLE.encode()
_ROUNDING_S = 1e-6


def operations_of(command: bytes) -> Any:
    """The operations of a batch that touches the records; otherwise nothing."""
    if _NAME not in command:
        return ()
    op, *_, value = msgpack.unpackb(command, use_list=False)
    return value if op == BATCH else ()


def is_of_the_leader(command: bytes) -> bool:
    """Whether a leader wrote this to let a row expire. Only its batches start with a record or a fence."""
    return any(table == EXPIRY_TABLE for _, table, *_ in operations_of(command)[:1])


class Expiry:
    """Looks at each committed frame once. `deletes` counts the records that expired."""

    def __init__(self, committed: Committed) -> None:
        self.deletes = 0
        self.is_portless = False
        self._start: tuple[int, Callable[[], int]] = 0, int
        self._start_of_term: dict[int, tuple[int, Callable[[], int]]] = {}
        self._committed = committed
        self._frames_seen = 0
        self._written: dict[int, tuple[float, FrameHeader]] = {}

    def restored(self, committed: Committed) -> None:
        """The cluster continues with this log."""
        self._committed, self._frames_seen = committed, 0

    def started(self, last_index: int, wall_offset_ns: Callable[[], int]) -> None:
        """A replica has opened a log that ends here. See SimClock.watch_offset."""
        self._start = last_index, wall_offset_ns

    def leads(self, term: int) -> None:
        """A delete may be committed by a later start than the one that decided on it."""
        self._start_of_term[term] = self._start

    def look(self, now_s: float) -> None:
        """Check the frames that were committed since the last look."""
        frames, model = self._committed.frames, self._committed.model
        for frame in frames[self._frames_seen :]:
            if frame.header.kind is Kind.DATA and _NAME in frame.body:
                for index in range(frame.header.first_index, frame.header.last_index + 1):
                    if model.outcomes[index] == APPLIED:
                        self._applied(index, operations_of(model.commands[index]), now_s, frame.header)
        self._frames_seen = len(frames)

    def _applied(self, index: int, operations: Any, now_s: float, header: FrameHeader) -> None:
        for op, table, key, condition, _ in operations:
            if table == EXPIRY_TABLE and op == PUT:
                self._written[index] = now_s, header
            elif table == EXPIRY_TABLE and condition and operations[0][1] == EXPIRY_TABLE:
                record = self._committed.model.value_at((table, key), condition[1])
                assert record is not None
                row = msgpack.unpackb(record)
                written_s, written = self._written[row.get("origin", condition[1:])[0]]
                lived_s = now_s - written_s
                if self.is_portless:
                    start_index, wall_offset_ns = self._start_of_term[header.term]
                    if written.last_index <= start_index:
                        lived_s = now_s + (wall_offset_ns() - written.time_ns) / 1e9
                require(
                    lived_s >= row["seconds"] - _ROUNDING_S,
                    f"{row['table']}/{row['key']} has {row['seconds']} s, and expired after {lived_s:.3f} s",
                )
                self.deletes += 1

    def finish(self) -> None:
        """After a newer holder has written, no older one has."""
        for (table, key), versions in self._committed.model.versions.items():
            if table == GUARDED:
                numbers = [msgpack.unpackb(version.value)[0] for version in versions if version.value]
                require(numbers == sorted(numbers), f"{key} was written by holders in this order: {numbers}")
