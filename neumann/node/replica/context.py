"""`Context`: what all parts of a replica share, and the replica's interface to its parts.

A part queries state and reports events here. `Replica` (replica/replica.py) implements both. So a part
needs no callbacks, and refers only to parts that are created before it. The exception is `Proposer`, which
gets `changes` and `expiry` afterwards. Call everything here on the event loop; only `wait_until` waits.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import NamedTuple

from neumann.config import Config
from neumann.env import Env, IoThread
from neumann.errors import DiskFull, NeumannError, Unavailable
from neumann.format.change_page import ChangePage
from neumann.format.frame import FrameHeader
from neumann.format.ids import Candidate, Incarnation
from neumann.format.manifest import Manifest
from neumann.format.message import MemberReport, Message
from neumann.format.names import Paths
from neumann.format.node_files import Identity
from neumann.format.special import Special
from neumann.node.replica.metrics import Metrics
from neumann.node.replica.reports.reported_members import NONE_REPORTED, ReportedMembers
from neumann.node.replica.waiters import Condition, Waiters
from neumann.raft import Raft
from neumann.remedy import admin_command
from neumann.storage.machine.state import MachineState
from neumann.storage.store.store import LsmTree
from neumann.storage.wal import Log, Synced


class IoThreads(NamedTuple):
    """The replica's worker threads. Only `wal` writes the log and the vote. Only `io` writes manifests and
    published snapshots."""

    wal: IoThread
    io: IoThread
    read: IoThread
    send: IoThread
    mark: IoThread
    sample: IoThread


class Context(ABC):
    """The replica as its parts see it. A reload of the configuration replaces `config`."""

    env: Env
    config: Config
    paths: Paths
    identity: Identity
    metrics: Metrics
    io_threads: IoThreads
    raft: Raft
    wal: Log
    store: LsmTree
    state: MachineState
    waiters: Waiters
    reported_members: ReportedMembers = NONE_REPORTED
    has_ended = False
    remedy_if_both_fenced = ""
    """Set while the probes show that the successor of this fenced timeline has in turn ended for it."""
    steps_to_reach_successor: tuple[str, ...] = ()
    """Set while this timeline is fenced, and the probes reach no node of another one."""
    page: ChangePage | None = None
    """In a node process: what validates the rows that applications have cached."""
    fail_on_error: AbstractContextManager[None]
    """Use `with context.fail_on_error:` for work that must not end half way. An error there leaves an unknown
    state, so it ends the replica. The caller gets the error too."""

    # --- questions -------------------------------------------------------------------------------

    @property
    @abstractmethod
    def serves(self) -> bool:
        """False until the formation guard has passed."""

    @property
    @abstractmethod
    def leads(self) -> bool:
        """Whether this replica leads and has applied everything that earlier leaders committed. Only then may
        it decide by its state."""

    @property
    @abstractmethod
    def has_stalled(self) -> bool:
        """Whether this process was suspended for an election timeout and a second, and has not acted on it
        yet. Others may have decided in the meantime, so a leader creates no frame before it has stepped
        down."""

    @property
    def reads_alone(self) -> bool:
        """Whether the applied state is linearizable without a read round; any thread may ask. Without other
        members no other leader can exist, and no client learns of a write before it is applied here."""
        return self.raft.is_alone and self.leads and self.state.ended is None

    def timeline_error(self) -> NeumannError | None:
        """Why this timeline takes no writes and confirms no reads any more; None while it lives."""
        ended = self.state.ended
        if ended is None:
            return None
        text = f"timeline {self.identity.timeline} has ended, superseded by {ended.successor}: {ended.why}"
        if self.remedy_if_both_fenced:
            return Unavailable(text, remedy=self.remedy_if_both_fenced)

        own = self.identity.node_id
        node_ids = sorted(
            {own, *self.config.node.peers, *(m.node_id for m in self.raft.configuration.members)}
        )
        others = ", ".join(node_id for node_id in node_ids if node_id != own)
        bootstrap = admin_command("init-cluster", "--bootstrap", "--new-timeline")
        overturn = f"stop {', '.join(node_ids)}; {bootstrap} on {own}; start {own}"
        flags = self.config.node_flags
        if others and any(flags):  # Only the others know the options that their `rejoin` needs.
            overturn += f", {others}; follow the remedy in the status of {others}"
        elif others:
            overturn += f", {others}; neumann-admin rejoin on {others}"
        rejoin = flags.add_to(
            f"neumann-admin rejoin on {own}, which joins the other timeline and sets its own writes aside"
        )
        accept = "; ".join([*self.steps_to_reach_successor, rejoin])
        return Unavailable(text, remedy=f"to accept it: {accept}; to overturn it: {flags.add_to(overturn)}")

    @abstractmethod
    def write_gate(self) -> NeumannError | None:
        """Why client writes are refused now, or None."""

    @abstractmethod
    def expiry_gate(self) -> NeumannError | None:
        """`write_gate` for the deletes of expired rows, which may use half of the disk's reserve."""

    @abstractmethod
    def status(self) -> MemberReport:
        """What this replica reports to its peers."""

    @abstractmethod
    def silent_ns(self, node_id: str) -> int:
        """Time since the last message from that member."""

    def address_of(self, node_id: str) -> str:
        """The address of that node, or "". It comes from the replicated configuration. A follower far behind
        may lack the entry that gave the leader its address, so `peers` and the reports of other nodes are the
        fallbacks."""
        known = self.raft.configuration.member(node_id)
        address = (known.address if known else "") or self.config.node.peers.get(node_id, "")
        return address or self.newer_members.get(node_id, "")

    @property
    def newer_members(self) -> Mapping[str, str]:
        """The addresses of the reported members, by node id, until this node's own membership is as new."""
        return self.reported_members.needed_by(self.raft)

    @property
    def leader_elsewhere(self) -> str:
        """Address of the leader that this node follows. "" if there is none, or if this node leads."""
        return self.address_of(self.raft.leader) if self.raft.role != "leader" else ""

    async def wait_until(self, condition: Condition, timeout_s: float | None = None) -> bool:
        """Wait until `condition()` is true, this replica has ended, or the time is over. Return whether the
        condition is true. An error that it raises ends the wait."""
        await self.waiters.until(lambda: self.has_ended or condition(), timeout_s)
        return bool(condition())

    # --- events ----------------------------------------------------------------------------------

    @abstractmethod
    def pump(self) -> None:
        """Carry out what the core returns. Call this after each input to the core."""

    @abstractmethod
    def step(self, sender: str, message: Message, incarnation: Incarnation) -> None:
        """Give the core a message from a verified sender."""

    @abstractmethod
    def durable(self, synced: Synced | None, vote: tuple[int, Candidate] | None, truncations: int) -> None:
        """This log and vote are durable now. `truncations`: the core's count when they were staged."""

    @abstractmethod
    def disk_full(self, error: DiskFull) -> None:
        """The log has no disk space for its next segment, and retries. The leader steps down."""

    @abstractmethod
    def special_applied(self, header: FrameHeader, entry: Special | None) -> None:
        """A special entry was applied."""

    @abstractmethod
    def applied(self, index: int) -> None:
        """Everything up to this index was applied."""

    @abstractmethod
    def flushed(self) -> None:
        """The store has flushed a frozen memtable: writes that waited for that may continue."""

    @abstractmethod
    def snapshot_done(self, manifest: Manifest) -> None:
        """A snapshot is durable, and published if its marker demands it."""

    @abstractmethod
    def changed(self) -> None:
        """Role, leader, members or free disk space changed, or a segment was sealed."""

    @abstractmethod
    def diverged(self, text: str) -> None:
        """This replica differs from the others (R5): it ends, and records why for the next start."""

    @abstractmethod
    def fail(self, error: BaseException) -> None:
        """End the replica for an error that it can't recover from (R9)."""
