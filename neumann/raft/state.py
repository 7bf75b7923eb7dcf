"""The state that a Raft node has in every role: term, vote, log and membership, and how much is durable.

election.py, follower.py and replication.py work on this state, but only core.py changes the role. Nothing
here does I/O. Writes and messages are queued in `outbox` for the *driver*, the caller of the core, which
reports back when a write is durable. The log consists of *frames*, which are runs of entries of one term.

tests/raft/invariants.py checks that:

* applied_index <= commit_index <= log.last.index, and durable_index <= log.last.index;
* term and commit_index never decrease;
* the node votes at most once in a term.

R5 and R10 are rules in docs/internals/architecture.md.
"""

from enum import StrEnum

from neumann.format.frame import Frame, Kind
from neumann.format.ids import NO_CANDIDATE, Candidate, LogPoint
from neumann.format.message import Message
from neumann.raft.config import InitialState, RaftConfig
from neumann.raft.membership import Memberships
from neumann.raft.ready import Outbox

NO_FLOOR = (0, 0)
"""The `RaftState.floor` of a node that has no lost entries to catch up on."""


class Role(StrEnum):
    """The role of a node in its term."""

    FOLLOWER = "follower"
    PRECANDIDATE = "precandidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RaftState:
    """The state that the parts of one core share. Nothing outside raft/ changes it."""

    def __init__(self, config: RaftConfig, initial: InitialState) -> None:
        log = initial.log
        assert log.base.index <= initial.commit_index <= log.last.index
        assert initial.applied_index <= initial.commit_index

        self.config = config
        self.node_id = config.node_id
        self.candidate = Candidate(config.node_id, config.storage_id)
        """This node as a vote names it: its node id together with the id of its data directory."""

        self.term = initial.term
        """The paper's currentTerm."""
        self.voted_for = initial.voted_for
        """The paper's votedFor, or NO_CANDIDATE."""
        self.role = Role.FOLLOWER
        self.leader = ""
        """The node id of this term's leader, or "" if none is known."""

        self.log = log
        """The paper's log[], without the commands. It includes frames that are not durable yet."""
        self.memberships = Memberships(self.candidate, initial.configuration_index, initial.configuration)
        for index, configuration in initial.later_configurations:
            self.memberships.append(index, configuration)
        self.commit_index = initial.commit_index
        """The paper's commitIndex."""
        self.applied_index = initial.applied_index
        """The paper's lastApplied, as the driver has reported it."""

        self.durable_index = log.last.index
        """How far the local log is synced. A leader counts this as its own matchIndex."""
        self.durable_vote = (self.term, self.voted_for)
        """The term and vote that are synced. They trail the current ones while the driver writes."""
        self.floor = initial.floor
        """The (term, index) that the log must reach after losing entries to corruption, or NO_FLOOR.

        It is the log's former end or, if that is unknown, the start of a later term. Until the log reaches
        it, the node votes as if the log ended there, and does not campaign.
        """
        self.can_vote = initial.can_vote
        """False while there is no vote record, because the node may have voted and forgotten it (R10)."""

        self.snapshot = log.base
        """Where the newest published snapshot ends: the paper's lastIncludedIndex and lastIncludedTerm."""
        self.diverged = ""
        """Why the node has stopped permanently (R5), or ""."""
        self.outbox = Outbox(log.last.index)
        """The output that the next Ready will carry."""

        if self.term < log.last.term:  # a crash kept the frames of a batch, but not its vote
            self.set_vote(log.last.term, NO_CANDIDATE)
        self.lift_floor()

    @property
    def is_voter(self) -> bool:
        """Whether the configuration in force names this node, with this storage, as a voter."""
        return self.memberships.is_voter

    @property
    def is_sole_voter(self) -> bool:
        """Whether this node alone is a majority."""
        return self.is_voter and len(self.memberships.voters) == 1

    @property
    def is_being_removed(self) -> bool:
        """Whether this node was a voter, and does not know yet that its removal is committed."""
        return self.memberships.index > self.commit_index and self.memberships.removed_self is not None

    @property
    def vote_durable(self) -> bool:
        """Whether term and vote would survive a crash now."""
        return self.durable_vote == (self.term, self.voted_for)

    @property
    def durable_point(self) -> LogPoint:
        """The last frame end that would surely survive a crash now."""
        point = self.log.end_at(self.durable_index)
        assert point is not None
        return point

    def set_vote(self, term: int, voted_for: Candidate) -> None:
        """Enter `term`, or cast this term's vote. Other nodes learn of it only once it is durable."""
        assert term > self.term or (term == self.term and self.voted_for in (NO_CANDIDATE, voted_for))
        if (term, voted_for) != (self.term, self.voted_for):
            self.term = term
            self.voted_for = voted_for
            self.outbox.vote = (term, voted_for)

    def send(self, receiver: str, message: Message) -> None:
        """Send now: nothing in the message has to become durable first."""
        self.outbox.messages.append((receiver, message))

    def reply(self, receiver: str, message: Message) -> None:
        """Send as soon as the term in the reply is durable."""
        if self.vote_durable:
            self.send(receiver, message)
        else:
            self.send_after_sync(receiver, message)

    def send_after_sync(self, receiver: str, message: Message) -> None:
        """Send once the vote and the log, as they are now, are durable."""
        self.outbox.messages_after_sync.append((receiver, message))

    def append(self, frame: Frame) -> None:
        """Add a frame to the log. A configuration in it is in force from here on."""
        self.log.append(frame.header)
        if frame.header.kind is Kind.CONFIGURATION:
            self.memberships.append_frame(frame)
        self.outbox.frames.append(frame)

    def truncate_after(self, index: int) -> None:
        """Remove the uncommitted frames after `index`, which the leader of a later term contradicts."""
        assert self.commit_index <= index < self.log.last.index
        self.log.truncate_after(index)
        self.memberships.truncate_after(index)
        self.outbox.truncate(index)
        self.durable_index = min(self.durable_index, index)

    def commit(self, index: int) -> None:
        """Raise the commit index to `index`, the end of a frame. A lower index is ignored."""
        if index > self.commit_index:
            assert index == self.log.last.index or self.log.end_at(index) is not None
            self.commit_index = index

    def persisted(self, index: int, term: int, truncations: int) -> bool:
        """Record that the log is durable up to `index`, and return whether `durable_index` advanced.

        Args:
            index: The last index of the synced frame.
            term: The term of that frame, which need not be the current one.
            truncations: How often the log had been truncated when the driver received the frame.
        """
        # Ignore a report from before a truncation. The frame may have come back with the same bytes, but its
        # second write need not be durable yet (bug 29 in tests/known_bugs.py).
        if truncations != self.outbox.truncations or index <= self.durable_index:
            return False

        # Without a truncation the log has only grown, so it still has the frame.
        point = self.log.end_at(index)
        assert point is not None and point.term == term, "a frame that was handed out"
        self.durable_index = index
        if self.floor != NO_FLOOR:
            self.lift_floor()
        return True

    def lift_floor(self) -> None:
        """Forget the floor once the durable log has reached it."""
        if self.floor != NO_FLOOR:
            point = self.durable_point
            if (point.term, point.index) >= self.floor:
                self.floor = NO_FLOOR

    def diverge(self, reason: str) -> None:
        """Stop permanently without truncating, because either of the two logs may be the correct one (R5)."""
        if not self.diverged:
            self.diverged = reason
            self.outbox.diverged = reason
