"""Checks Raft's safety properties across all nodes of a `World` (harness.py), which calls it at every step.

The properties of figure 3 in the Raft paper:

* election safety: a term has at most one leader;
* log matching: an (index, term) has one chain value, a checksum that identifies all earlier entries too;
* leader completeness: a new leader has every entry that was committed in an earlier term;
* state machine safety: all nodes commit the same entries.

Durability and reads:

* a granted vote is durable, and is the voter's only one in that term;
* an acknowledged frame (a batch of entries) is durable;
* what a leader commits is durable on a majority of its voters;
* whenever a node crashes, its disk has what the core considers durable, and the core knows of everything
  that its disk reported as durable;
* the index of a read is not below anything that was committed when the read was requested.

A read is really stale only after several coincidences, so its causes are checked too:

* a read is confirmed only by replies of a majority that were sent after it was requested;
* a reply repeats only a heartbeat round that its sender has received in the term of the reply.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from neumann.format.ids import NO_CANDIDATE, Candidate, LogPoint
from neumann.format.message import Append, AppendReply, Message, SnapshotOffer, VoteReply
from neumann.raft import Raft, Ready, quorum
from neumann.raft.reads import NO_ROUND
from tests.raft import invariants

if TYPE_CHECKING:
    from tests.raft.harness import Node, Packet, World


class Checker:
    """Remembers the cluster's history, and raises AssertionError at the first violation."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        """The leader of each term."""
        self.chains: dict[tuple[int, int], int] = {}
        """The chain value of each frame end (index, term) that any node has written."""
        self.committed: dict[int, LogPoint] = {}
        """The committed frame ends, by index."""
        self.committed_in: dict[int, int] = {}
        """By index, the term in which it was committed. That may be later than the entry's own."""
        self.commit_index = 0
        """The highest commit index of any node."""
        self.commit_seen: dict[str, int] = {}
        """By node, its commit index at the last check."""
        self.asked: dict[int, int] = {}
        """By the token of an open read, the highest commit index when it was requested."""
        self.votes: dict[tuple[int, bytes], Candidate] = {}
        """By (term, the voter's storage id), the candidate that got the vote."""
        self.seen: dict[str, invariants.Observation] = {}
        """By node, its state after its last input."""
        self.rounds: set[tuple[str, int, int]] = set()
        """The (receiver, term, round) of each message of a leader that has arrived."""
        self.replied_at: dict[tuple[str, int, bytes], int] = {}
        """By (receiver, term, the sender's storage id), when the newest reply that has arrived was sent."""
        self.corrupt = False
        """Set by a test that corrupts a disk. Committed entries then need not be on a majority."""

        # Tests read these counters to see that enough has happened.
        self.commits = 0
        self.reads = 0

    def started(self, core: Raft) -> None:
        """Note that a core has started. After a restart it may know a lower commit index than before."""
        self.commit_seen[core.node_id] = core.commit_index
        self.seen.pop(core.node_id, None)
        invariants.check(core)

    @contextmanager
    def watching(self, core: Raft) -> Iterator[None]:
        """Check a core's own invariants after the input that the `with` block gives it."""
        before = self.seen.get(core.node_id) or invariants.observe(core)
        yield
        invariants.check(core)
        now = self.seen[core.node_id] = invariants.observe(core)
        invariants.check_step(before, now)

    def after_ready(self, world: World, core: Raft, ready: Ready) -> None:
        """Check a core that has just returned `ready`, its next batch of writes and messages."""
        assert not core.diverged, f"{core.node_id} diverged: {core.diverged}"

        # Log matching.
        for frame in ready.frames:
            end = frame.header.end
            assert self.chains.setdefault((end.index, end.term), end.chain) == end.chain

        # Election safety and leader completeness.
        if core.role == "leader":
            first_leader = self.leaders.setdefault(core.term, core.node_id)
            assert first_leader == core.node_id, f"{first_leader} and {core.node_id} lead term {core.term}"
            if ready.role_changed:
                self._check_complete(core)

        self._check_commit(world, core)

        for token, index in ready.reads:
            self.reads += 1
            assert index >= self.asked.pop(token), "a stale read"
            self._check_confirmation(core, token)

    def _check_confirmation(self, core: Raft, token: int) -> None:
        """Check that a majority replied after the request. Read tokens and `sent_at` share a counter."""
        confirming = [core.node_id] if core.is_voter else []
        for voter in core.voters:
            sent_at = self.replied_at.get((core.node_id, core.term, core.memberships.storages[voter]))
            if sent_at is not None and sent_at >= token:
                confirming.append(voter)

        needed = quorum.majority(len(core.voters))
        assert len(confirming) >= needed, f"only {confirming} confirmed a read after it was requested"

    def _check_complete(self, core: Raft) -> None:
        """Check that a new leader has everything that earlier terms committed.

        Late votes may elect the leader of a past term, which need not have what later terms committed.
        """
        for index, point in self.committed.items():
            if self.committed_in[index] < core.term and index >= core.log.base.index:
                in_log = core.log.end_at(index)
                assert in_log == point, f"leader {core.node_id} lacks the committed {point}"

    def _check_commit(self, world: World, core: Raft) -> None:
        """Check that the entries that this core has newly committed are those that other nodes committed."""
        index = core.commit_index
        checked_index = self.commit_seen[core.node_id]
        if index == checked_index:
            return

        # Walk back over the newly committed frames.
        self.commit_seen[core.node_id] = index
        while index > max(checked_index, core.log.base.index):
            point = core.log.end_at(index)
            assert point is not None, "the commit index is a frame end"
            first_point = self.committed.setdefault(index, point)
            assert first_point == point, f"{core.node_id} commits {point}, another one {first_point}"
            self.committed_in[index] = min(core.term, self.committed_in.get(index, core.term))
            index = core.log.previous_end(index).index

        if core.commit_index > self.commit_index:
            self.commits += 1
            self.commit_index = core.commit_index
            if core.role == "leader" and not self.corrupt:
                self._check_majority(world, core)

    def _check_majority(self, world: World, core: Raft) -> None:
        """Check that the leader's commit index is of its own term, and durable on a majority of voters."""
        point = core.log.end_at(core.commit_index)
        assert point is not None
        assert point.term == core.term, "only the own term is counted"

        voters = core.configuration.voters
        storage_ids = core.memberships.storages
        disks = {
            voter: world.disks[storage_ids[voter]] for voter in voters if storage_ids[voter] in world.disks
        }
        holders = [voter for voter, disk in disks.items() if disk.holds(point.index, point.term)]
        assert len(holders) >= quorum.majority(len(voters)), f"{point} is durable on {holders} only"

    def durable(self, node: Node) -> None:
        """Check after an input that the core's durable index is neither too high nor too low."""
        core = node.up
        point = core.log.end_at(core.durable_index)
        assert point is not None
        assert node.disk.holds(point.index, point.term)

        truncations = [ready.truncate_after for ready in node.pending if ready.truncate_after is not None]
        assert point.index <= min(truncations, default=point.index), (
            f"{node.name}: {point} is about to be cut"
        )
        assert node.pending or point == core.last, f"{node.name}: all is durable, and not only {point}"

    def received(self, packet: Packet) -> None:
        """Record a message that is about to be given to a core."""
        message = packet.message
        if isinstance(message, Append | SnapshotOffer):
            self.rounds.add((packet.receiver, message.term, message.round))
        elif isinstance(message, AppendReply):
            link = (packet.receiver, message.term, packet.incarnation.storage_id)
            self.replied_at[link] = max(packet.sent_at, self.replied_at.get(link, 0))

    def sent(self, node: Node, message: Message) -> None:
        """Check that a reply that leaves a node promises only what the node has received and synced."""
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
                first_choice = self.votes.setdefault((message.term, node.disk.storage_id), candidate)
                assert first_choice == candidate, f"{node.name} voted twice in term {message.term}"

    def read_asked(self, token: int) -> None:
        """Note what is committed now; the read must see at least that."""
        self.asked[token] = self.commit_index

    def read_accepted(self, token: int, accepted: bool) -> None:
        """Forget a read that the core refused."""
        if not accepted:
            del self.asked[token]
