"""What a core is made from: its settings, the state from storage, and a source of randomness."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from neumann.format.ids import Candidate, Configuration
from neumann.raft.log import FrameLog


class Random(Protocol):
    """Spreads the election timeouts. The simulation passes one with a seed."""

    def randrange(self, start: int, stop: int, /) -> int:
        """A number in [start, stop)."""
        ...


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The node and its settings. Time is counted in ticks of `tick_ms`; the driver calls `tick`.

    An election begins after a silence of [election_ticks, 2 * election_ticks). The flow limits hold for each
    follower: the leader sends one more frame while both are below their limit, so at most one message goes
    beyond the limit on bytes in flight.

    `holds_back`: members that the last majority did not need get their frames later, many in one message
    (holdback.py).
    """

    node_id: str
    storage_id: bytes
    """Identifies the data directory. A node that returns with an empty disk has a new one."""
    tick_ms: int = 10
    heartbeat_ticks: int = 10
    election_ticks: int = 50
    append_bytes_max: int = 1024 * 1024
    bytes_in_flight_max: int = 16 * 1024 * 1024
    frames_in_flight_max: int = 512
    holds_back: bool = False

    def __post_init__(self) -> None:
        assert self.node_id and self.tick_ms > 0
        assert 0 < self.heartbeat_ticks * 2 < self.election_ticks, "a lost heartbeat is no failure"
        assert min(self.append_bytes_max, self.bytes_in_flight_max, self.frames_in_flight_max) > 0


@dataclass(frozen=True, slots=True)
class InitialState:
    """What the node's disk held at its start. All of it is durable.

    `configuration` (from entry `configuration_index`) and `applied_index` come from the manifest.
    If `commit_index` is higher, the first Ready reports it.
    `later_configurations` are those in the log after it, committed or not, as (index, configuration). `floor`
    is (term, index), (0, 0) for none. `can_vote` is False if there is no vote record (R10); the core then
    does not vote or campaign until a vote is durable.
    """

    term: int
    voted_for: Candidate
    log: FrameLog
    configuration: Configuration
    configuration_index: int
    commit_index: int
    applied_index: int
    later_configurations: tuple[tuple[int, Configuration], ...] = ()
    floor: tuple[int, int] = (0, 0)
    can_vote: bool = True
