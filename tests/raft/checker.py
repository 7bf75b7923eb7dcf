"""Checks after every step what must hold between all nodes (raft paper, figure 3), and what they may say.

* election safety: at most one leader in a term;
* log matching: an (index, term) has one chain value, which identifies everything before it too;
* leader completeness: a new leader has every point that was committed in an earlier term;
* state machine safety: all nodes commit the same points;
* a granted vote is durable, and is the voter's only one in that term; an acknowledged frame is durable; what
  a leader commits is durable on a majority of its voters;
* whenever a node crashes, its disk has what the core takes for durable, and the core knows of all that its
  disk reported as durable;
* the index of a read is not below anything that was committed when the read was asked for.

A read is really stale only after several coincidences, so its causes are checked too:

* a read is confirmed only by replies of a majority that were sent after it was requested;
* a reply repeats only a round that its sender has received in the term of the reply.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from neumann.format.ids import NO_CANDIDATE, Candidate, LogPoint
from neumann.format.message import Append, AppendReply, Message, SnapshotOffer, VoteReply
from neumann.raft import Raft, Ready, invariants, quorum
from neumann.raft.reads import NO_ROUND

if TYPE_CHECKING:
    from tests.raft.harness import Node, Packet, World


class Checker:
    """Remembers everything that was ever true of the cluster."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.chains: dict[tuple[int, int], int] = {}
        self.committed: dict[int, LogPoint] = {}
        self.committed_in: dict[int, int] = {}
        """By index, the term in which it was committed. That may be later than the entry's own."""
        self.commit_index = 0
        self.commit_seen: dict[str, int] = {}
        self.asked: dict[int, int] = {}
        self.votes: dict[tuple[int, bytes], Candidate] = {}
        self.seen: dict[str, invariants.Observation] = {}
        self.rounds: set[tuple[str, int, int]] = set()
        """The (receiver, term, round) of each message of a leader that has arrived."""
        self.replied_at: dict[tuple[str, int, bytes], int] = {}
        """By (receiver, term, the sender's storage id), when the newest reply that has arrived was sent."""
        self.corrupt = False
        self.commits = 0
        self.reads = 0

    def started(self, core: Raft) -> None:
        """A core starts again. It may know a lower commit index than before."""
        self.commit_seen[core.node_id] = core.commit_index
        self.seen.pop(core.node_id, None)
        invariants.check(core)

    @contextmanager
    def watching(self, core: Raft) -> Iterator[None]:
        """Check a core around one input."""
        before = self.seen.get(core.node_id) or invariants.observe(core)
        yield
        invariants.check(core)
        now = self.seen[core.node_id] = invariants.observe(core)
        invariants.check_step(before, now)

    def after_ready(self, world: World, core: Raft, ready: Ready) -> None:
        """The core returned a Ready."""
        assert not core.diverged, f"{core.node_id} diverged: {core.diverged}"
        for frame in ready.frames:
            end = frame.header.end
            assert self.chains.setdefault((end.index, end.term), end.chain) == end.chain
        if core.role == "leader":
            known = self.leaders.setdefault(core.term, core.node_id)
            assert known == core.node_id, f"{known} and {core.node_id} lead term {core.term}"
            if ready.role_changed:
                self._check_complete(core)
        self._check_commit(world, core)
        for token, index in ready.reads:
            self.reads += 1
            assert index >= self.asked.pop(token), "a stale read"
            self._check_confirmation(core, token)

    def _check_confirmation(self, core: Raft, token: int) -> None:
        confirming = [core.node_id] if core.is_voter else []
        for voter in core.voters:
            sent_at = self.replied_at.get((core.node_id, core.term, core.memberships.storages[voter]))
            if sent_at is not None and sent_at >= token:
                confirming.append(voter)
        needed = quorum.majority(len(core.voters))
        assert len(confirming) >= needed, f"only {confirming} confirmed a read after it was requested"

    def _check_complete(self, core: Raft) -> None:
        """Late votes may elect the leader of a past term, which need not have what later terms committed."""
        for index, point in self.committed.items():
            if self.committed_in[index] < core.term and index >= core.log.base.index:
                found = core.log.end_at(index)
                assert found == point, f"leader {core.node_id} lacks the committed {point}"

    def _check_commit(self, world: World, core: Raft) -> None:
        index = core.commit_index
        seen = self.commit_seen[core.node_id]
        if index == seen:
            return
        self.commit_seen[core.node_id] = index
        while index > max(seen, core.log.base.index):
            point = core.log.end_at(index)
            assert point is not None, "the commit index is a frame end"
            known = self.committed.setdefault(index, point)
            assert known == point, f"{core.node_id} commits {point}, another one {known}"
            self.committed_in[index] = min(core.term, self.committed_in.get(index, core.term))
            index = core.log.previous_end(index).index
        if core.commit_index > self.commit_index:
            self.commits += 1
            self.commit_index = core.commit_index
            if core.role == "leader" and not self.corrupt:
                self._check_majority(world, core)

    def _check_majority(self, world: World, core: Raft) -> None:
        point = core.log.end_at(core.commit_index)
        assert point is not None and point.term == core.term, "only the own term is counted"
        voters = core.configuration.voters
        named = core.memberships.storages
        disks = {v: world.disks[named[v]] for v in voters if named[v] in world.disks}
        holders = [v for v, disk in disks.items() if disk.holds(point.index, point.term)]
        assert len(holders) >= quorum.majority(len(voters)), f"{point} is durable on {holders} only"

    def durable(self, node: Node) -> None:
        """Check after an input that the core takes neither too much nor too little for durable."""
        core = node.up
        point = core.log.end_at(core.durable_index)
        assert point is not None
        assert node.disk.holds(point.index, point.term)
        cuts = [ready.truncate_after for ready in node.pending if ready.truncate_after is not None]
        assert point.index <= min(cuts, default=point.index), f"{node.name}: {point} is about to be cut"
        assert node.pending or point == core.last, f"{node.name}: all is durable, and not only {point}"

    def received(self, packet: Packet) -> None:
        """A message is about to be given to a core."""
        message = packet.message
        if isinstance(message, Append | SnapshotOffer):
            self.rounds.add((packet.receiver, message.term, message.round))
        elif isinstance(message, AppendReply):
            link = (packet.receiver, message.term, packet.incarnation.storage_id)
            self.replied_at[link] = max(packet.sent_at, self.replied_at.get(link, 0))

    def sent(self, node: Node, message: Message) -> None:
        """A message leaves a node."""
        if isinstance(message, AppendReply) and message.round != NO_ROUND:
            was_received = (node.name, message.term, message.round) in self.rounds
            assert was_received, f"{node.name} repeats a round that it never got in that term: {message}"
        if isinstance(message, AppendReply) and message.ok and message.match_index:
            held = node.disk.holds(message.match_index, message.match_term)
            assert held, f"{node.name} acknowledged {message}, which is not durable"
        if isinstance(message, VoteReply) and message.granted and not message.pre:
            assert node.disk.vote[0] >= message.term, f"{node.name}'s vote is not durable"
            if node.disk.vote[0] == message.term:
                candidate = node.disk.vote[1]
                assert candidate != NO_CANDIDATE, "a granted vote names its candidate"
                known = self.votes.setdefault((message.term, node.disk.storage_id), candidate)
                assert known == candidate, f"{node.name} voted twice in term {message.term}"

    def read_asked(self, token: int) -> None:
        """Note what is committed now; the read must see at least that."""
        self.asked[token] = self.commit_index

    def read_accepted(self, token: int, accepted: bool) -> None:
        if not accepted:
            del self.asked[token]
