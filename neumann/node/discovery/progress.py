"""Counts the progress of a restore or a catch-up, so that `open` can tell a slow one from a stalled one."""

from __future__ import annotations

import logging

from neumann.env.interfaces import Clock
from neumann.node.replica.replica import Replica
from neumann.storage.snapshot.fetch import HighWaterMarks

log = logging.getLogger(__name__)

_LOG_INTERVAL_NS = 10 * 1_000_000_000


class RecoveryProgress:
    """A counter of which only the growth has a meaning. Any thread may advance it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.marks = HighWaterMarks()
        self._steps = 0
        self._applied = 0
        self._own_log_end: int | None = None
        self._logged_ns: int | None = None

    def advance(self, description: str = "") -> None:
        """Count a step. Its description is logged at most every ten seconds, and not in the first ten."""
        self._steps += 1
        if not description:
            return
        now_ns = self._clock.monotonic_ns()
        if self._logged_ns is None:
            self._logged_ns = now_ns
        elif now_ns - self._logged_ns >= _LOG_INTERVAL_NS:
            self._logged_ns = now_ns
            log.info("%s", description)

    def fetched(self, done: int, total: int) -> None:
        """The Progress of a snapshot that comes from the leader."""
        self.advance(f"catching up: {done / 1e6:,.0f} of {total / 1e6:,.0f} MB of the leader's snapshot")

    def is_replaying(self, replica: Replica) -> bool:
        """Whether the node has yet to apply some of the log that it had at the first call."""
        if self._own_log_end is None:
            self._own_log_end = replica.raft.last.index
        return replica.state.applied.index < min(self._own_log_end, replica.raft.last.index)

    def sent(self, name: str, end: int, peer_count: int) -> None:
        """A peer reads a table file up to `end`. One that joins at its start responds to no probe yet, so it
        cannot report that progress itself."""
        if self.marks.advance(f"send {name}", end, peer_count):
            self.advance()

    def steps(self, replica: Replica | None) -> int:
        """The count so far. Applied entries are progress on a node that replays or cannot vote yet."""
        if replica is not None and replica.state.applied.index != self._applied:
            self._applied = replica.state.applied.index
            can_vote = replica.identity.node_id in replica.raft.voters and replica.raft.floor == (0, 0)
            if self.is_replaying(replica) or not can_vote:
                self.advance(f"catching up: applied the log up to index {self._applied}")
        return self._steps
