"""Checks that no row expires early, and that a lock's holders write in the order in which they got it.

An expiring row has an expiry *record* in `EXPIRY_TABLE`, which gives its lifetime in seconds. A write that
keeps the expiry replaces the record by one that names the first record as its *origin*. The leader deletes
the row and the record when the lifetime is over (node/replica/expiry.py).

The checker measures in the simulation's true time, from when any node first committed the record, or its
origin, to when any node first committed the delete.

The exception is a node without ports, which uses its wall clock for records from before its current start.
Those are measured from the record's log time, with the highest reading of the clock during this start.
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
"""The table that only a lock's holder writes to. Its values are lists that begin with the lock's number."""
_EXPIRY_TABLE_BYTES = EXPIRY_TABLE.encode()  # to skip unrelated commands without decoding them
_ROUNDING_S = 1e-6


def operations_of(command: bytes) -> Any:
    """Return the operations of a batch that mentions `EXPIRY_TABLE`, and () for any other command.

    Each operation is (op, table, key, condition, value).
    """
    if _EXPIRY_TABLE_BYTES not in command:
        return ()
    op, *_, value = msgpack.unpackb(command, use_list=False)
    return value if op == BATCH else ()


def is_of_the_leader(command: bytes) -> bool:
    """Return whether a leader wrote this command in order to expire a row.

    Only a leader's batches start in `EXPIRY_TABLE`, with a record or with a fence. A fence is a row that
    blocks the writes that would keep an expiry.
    """
    return any(table == EXPIRY_TABLE for _, table, *_ in operations_of(command)[:1])


class Expiry:
    """Examines each committed frame once. tests/sim/world.py calls `look` as the nodes make progress.

    Attributes:
        deletes: How many records have expired.
        is_portless: Whether the cluster is a single node without ports. The scenario sets this.
    """

    def __init__(self, committed: Committed) -> None:
        self.deletes = 0
        self.is_portless = False

        # The arguments of `started`: for the latest start, and for the start during which each term was led.
        self._start: tuple[int, Callable[[], int]] = (0, lambda: 0)
        self._start_of_term: dict[int, tuple[int, Callable[[], int]]] = {}

        self._committed = committed
        self._frames_seen = 0
        # For each index that wrote a record: the true time of its commit, and the header of its frame.
        self._written: dict[int, tuple[float, FrameHeader]] = {}

    def restored(self, committed: Committed) -> None:
        """Continue with the log of a restored timeline."""
        self._committed, self._frames_seen = committed, 0

    def started(self, last_index: int, wall_offset_ns: Callable[[], int]) -> None:
        """Note that a replica has opened a log that ends at `last_index`.

        `wall_offset_ns` returns the largest offset of its wall clock since then (`SimClock.watch_offset`).
        """
        self._start = last_index, wall_offset_ns

    def leads(self, term: int) -> None:
        """Remember which start leads `term`: its deletes may be committed only after a further restart."""
        self._start_of_term[term] = self._start

    def look(self, now_s: float) -> None:
        """Check the frames that were committed since the last call. `now_s` is the true time."""
        frames, model = self._committed.frames, self._committed.model
        for frame in frames[self._frames_seen :]:
            if frame.header.kind is Kind.DATA and _EXPIRY_TABLE_BYTES in frame.body:
                for index in range(frame.header.first_index, frame.header.last_index + 1):
                    if model.outcomes[index] == APPLIED:
                        self._check_batch(index, operations_of(model.commands[index]), now_s, frame.header)
        self._frames_seen = len(frames)

    def _check_batch(self, index: int, operations: Any, now_s: float, header: FrameHeader) -> None:
        """Remember when a batch wrote records, and check the age of those that it expires."""
        for op, table, key, condition, _ in operations:
            if table == EXPIRY_TABLE and op == PUT:
                self._written[index] = now_s, header
            elif table == EXPIRY_TABLE and condition and operations[0][1] == EXPIRY_TABLE:
                # Only a leader's batch starts in this table. Its condition names the record's revision.
                _, revision = condition
                self._check_lifetime(key, revision, now_s, header.term)

    def _check_lifetime(self, key: str, revision: int, now_s: float, term: int) -> None:
        """Check that the record, which the leader of `term` has expired, has lived for long enough."""
        packed_record = self._committed.model.value_at((EXPIRY_TABLE, key), revision)
        assert packed_record is not None
        record = msgpack.unpackb(packed_record)

        # The lifetime starts at the origin, which is (index, log time), or else at the record's own revision.
        written_index = record["origin"][0] if "origin" in record else revision
        written_s, written_header = self._written[written_index]
        lived_s = now_s - written_s
        if self.is_portless:
            start_index, wall_offset_ns = self._start_of_term[term]
            if written_header.last_index <= start_index:
                lived_s = now_s + (wall_offset_ns() - written_header.time_ns) / 1e9

        row, seconds = f"{record['table']}/{record['key']}", record["seconds"]
        require(lived_s >= seconds - _ROUNDING_S, f"{row} has {seconds} s, and expired after {lived_s:.3f} s")
        self.deletes += 1

    def finish(self) -> None:
        """Check that no holder of a lock has written after a newer holder did."""
        for (table, key), versions in self._committed.model.versions.items():
            if table == GUARDED:
                numbers = [msgpack.unpackb(version.value)[0] for version in versions if version.value]
                require(numbers == sorted(numbers), f"{key} was written by holders in this order: {numbers}")
