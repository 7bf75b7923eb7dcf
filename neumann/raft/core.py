"""The Raft state machine of one node: dispatches its inputs, and changes its role.

The caller, or *driver*, passes in ticks, messages, proposals and reports of finished writes. They change the
state and queue outputs, which `Raft.ready` returns. Nothing here reads a clock or does I/O, and all
randomness comes from outside. The package's docstring shows a complete driver.

Only this file changes the node's role. Each of the last three roles can fall back to follower:

    follower --timeout--> precandidate --wins the pre-vote--> candidate --wins the vote--> leader

The log consists of *frames*: runs of entries of one term, which are stored, sent and committed together. A
LogPoint names the end of a frame by its index, term and checksum. A *configuration* is an entry that lists
the members. "Thesis" is Ongaro's dissertation; R5 and R10 are rules in docs/internals/architecture.md.
"""

from collections.abc import Mapping
from types import MappingProxyType

from neumann.format.frame import Frame, FrameHeader, Kind
from neumann.format.ids import NO_CANDIDATE, Candidate, Configuration, Incarnation, LogPoint
from neumann.format.message import (
    Append,
    AppendReply,
    Message,
    SnapshotOffer,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from neumann.raft.config import InitialState, RaftConfig, Random
from neumann.raft.election import Election
from neumann.raft.follower import Follower
from neumann.raft.log import FrameLog
from neumann.raft.progress import Progress
from neumann.raft.quorum import Vote
from neumann.raft.reads import NO_ROUND
from neumann.raft.ready import Ready
from neumann.raft.replication import Leadership
from neumann.raft.state import RaftState, Role

_NO_PROGRESS: Mapping[str, Progress] = MappingProxyType({})


class Raft:
    """One node's part in the consensus. It delegates to `Election`, `Follower` and `Leadership`."""

    def __init__(self, config: RaftConfig, initial: InitialState, random: Random) -> None:
        self._state = RaftState(config, initial)
        self._election = Election(self._state, random)
        self._follower = Follower(self._state)
        self.memberships = self._state.memberships
        """The configurations in the log; read only. An attribute, because every message reads it."""
        self._leadership: Leadership | None = None
        """None unless this node is the leader."""
        self._reported_commit_index = initial.applied_index
        """The commit index in the last Ready. A higher one is a reason for a new Ready."""
        self._reported_role = (self._state.role, self._state.term, self._state.leader)
        """The role, term and leader at the last Ready, from which `Ready.role_changed` is computed."""
        self.step_down_reason = ""
        """Why this node last stopped leading, for error messages."""

    # Read-only state.

    @property
    def node_id(self) -> str:
        return self._state.node_id

    @property
    def role(self) -> Role:
        """The node's role; compares equal to "follower", "precandidate", "candidate" or "leader"."""
        return self._state.role

    @property
    def term(self) -> int:
        return self._state.term

    @property
    def voted_for(self) -> Candidate:
        """The candidate that has this node's vote in the current term, or NO_CANDIDATE."""
        return self._state.voted_for

    @property
    def leader(self) -> str:
        """The leader of the current term if this node has heard from it recently, or ""."""
        return self._state.leader

    @property
    def commit_index(self) -> int:
        """Everything up to this index is committed."""
        return self._state.commit_index

    @property
    def applied_index(self) -> int:
        """Everything up to this index is applied, as the driver reported."""
        return self._state.applied_index

    @property
    def durable_index(self) -> int:
        """The local log is durable at least up to this index."""
        return self._state.durable_index

    @property
    def last(self) -> LogPoint:
        """The end of the local log."""
        return self._state.log.last

    @property
    def log(self) -> FrameLog:
        """The index, term and checksum at which each frame of the local log ends; read only."""
        return self._state.log

    @property
    def configuration(self) -> Configuration:
        """The newest configuration in the log. It is in force as soon as it is appended."""
        return self._state.memberships.configuration

    @property
    def voters(self) -> tuple[str, ...]:
        """Node ids of the voters in `configuration`, in order."""
        return self._state.memberships.voters

    @property
    def configuration_index(self) -> int:
        """The index of the entry that contains `configuration`."""
        return self._state.memberships.index

    @property
    def configuration_pending(self) -> bool:
        """Whether no configuration can be proposed now, because one is pending or this node does not lead."""
        return self._leadership is None or self._leadership.configuration_pending

    @property
    def progress(self) -> Mapping[str, Progress]:
        """Progress of every other member, while this node leads; read only."""
        return self._leadership.progress if self._leadership else _NO_PROGRESS

    @property
    def transferring(self) -> str:
        """The voter that leadership is being handed to, or "". Until that ends, propose nothing."""
        return self._leadership.transferring if self._leadership else ""

    @property
    def holds_frames(self) -> bool:
        """Whether the leader is delaying frames, heartbeats or the commit index until `send_held`."""
        return self._leadership is not None and self._leadership.holdback.is_holding

    @property
    def own_term_committed(self) -> bool:
        """Whether this node leads and has committed an entry of its term."""
        return self._leadership is not None and self._leadership.own_term_committed

    @property
    def commits_alone(self) -> bool:
        """Whether this node leads without other members, and its entire log is committed and reported."""
        state = self._state
        return (
            self._leadership is not None
            and not state.memberships.others
            and self._leadership.first_index <= self._reported_commit_index == state.log.last.index
        )

    @property
    def is_alone(self) -> bool:
        """Whether this node is the only member, and has applied the entry that made it so.

        Until then, a removed member may have served rows that this node has not applied yet.
        """
        state = self._state
        return not state.memberships.others and state.memberships.index <= state.applied_index

    @property
    def is_voter(self) -> bool:
        """Whether the configuration in force counts the vote of this node."""
        return self._state.is_voter

    @property
    def is_sole_voter(self) -> bool:
        """Whether this node alone is a majority. It is not if it is being removed, and one voter remains."""
        return self._state.is_sole_voter

    @property
    def is_being_removed(self) -> bool:
        """Whether this node was a voter, and does not know yet that its removal is committed."""
        return self._state.is_being_removed

    @property
    def can_vote(self) -> bool:
        """Whether a vote record is on disk. Without one, the node may have voted and forgotten it (R10)."""
        return self._state.can_vote

    @property
    def floor(self) -> tuple[int, int]:
        """The (term, index) that the log must reach after losing entries to corruption, or (0, 0).

        The node does not campaign until its log has reached that position.
        """
        return self._state.floor

    @property
    def diverged(self) -> str:
        """Why this node has stopped permanently, or ""."""
        return self._state.diverged

    # Inputs from the clock and the network.

    def tick(self) -> None:
        """Advance the timers. Call this every `config.tick_ms`."""
        if self._state.diverged:
            return

        if self._leadership is not None:
            has_quorum = self._leadership.tick()
            if not has_quorum:
                self._follow(self._state.term, reason="no response from a majority in an election timeout")
            return

        has_timed_out = self._election.tick()
        if not has_timed_out:
            return
        if self._election.may_campaign():
            self._campaign(pre=True)
        else:
            self._follow(self._state.term)  # Forget the silent leader.
            self._election.restart_timer()

    def skip_tick(self) -> bool:
        """Count the next tick in advance if possible, so that an idle node can sleep through it.

        Call this at most once after each `tick`. If it returns True, leave out the next tick.
        """
        return (self._leadership or self._election).skip_tick()

    def step(self, sender: str, message: Message, incarnation: Incarnation) -> None:
        """Handle a message from the node `sender`. `incarnation` identifies its disk and its process."""
        if self._state.diverged or sender == self._state.node_id:
            return

        if isinstance(message, AppendReply):
            self._on_append_reply(sender, message, incarnation)
        elif isinstance(message, (Append, SnapshotOffer)):
            self._on_leader(sender, message)
        elif isinstance(message, VoteRequest):
            self._on_vote_request(Candidate(sender, incarnation.storage_id), message)
        elif isinstance(message, VoteReply):
            self._on_vote_reply(sender, message, incarnation)
        else:
            self._on_timeout_now(sender, message)

    def leader_is_sending(self) -> None:
        """Count data that is arriving from the leader as a heartbeat, since heartbeats may queue after it."""
        state = self._state
        if state.role is Role.FOLLOWER and state.leader and not state.diverged:
            self._election.heard_leader()
            self._follower.report_contact()

    def leader_lost(self) -> None:
        """Start an early election, because the leader's process seems to be gone.

        A false report is safe: the pre-vote fails while a majority still hears the leader.
        """
        state = self._state
        if state.role is not Role.FOLLOWER or not state.leader or state.diverged:
            return

        survivors = sorted(set(state.memberships.voters) - {state.leader})
        self._follow(state.term)
        if not (state.is_voter and self._election.may_campaign()):
            return

        # The survivors campaign one tick apart, in the order of their ids, to avoid a split vote.
        rank = survivors.index(state.node_id)
        self._election.shorten_timer(rank)
        if rank == 0:
            self._campaign(pre=True)

    # Writes and reads.

    def propose(self, frame: Frame) -> None:
        """Append a frame that continues the log. Only for a leader that is not handing over."""
        assert self._leadership is not None, "only a leader proposes"
        self._leadership.propose(frame)

    def commit_alone(self, header: FrameHeader) -> None:
        """Append a data frame that is already durable, and commit it. Requires `commits_alone`.

        This has the effect of `propose` and `persisted`, but no Ready reports the frame or its commit.
        """
        state = self._state
        assert header.kind is Kind.DATA and header.term == state.term
        assert state.durable_index == state.commit_index == header.first_index - 1

        state.log.append(header)
        index = header.last_index
        state.durable_index = state.outbox.stored_index = index
        state.commit_index = self._reported_commit_index = index

    def send_held(self) -> None:
        """Send the messages that the leader has delayed for batching (see holdback.py)."""
        if self._leadership is not None:
            self._leadership.send_held()

    def persisted(self, index: int, term: int, truncations: int) -> None:
        """Record that the local log is durable up to the frame that ends at `index` in `term`.

        Pass the `truncations` of the Ready that contained this frame. If the log has been truncated since
        then, the report is ignored.
        """
        state = self._state
        if state.persisted(index, term, truncations) and self._leadership is not None:
            if index > state.commit_index:
                self._leadership.advance_commit()
            if not state.memberships.is_voter:
                self._resign_if_removed()

    def vote_persisted(self, term: int, voted_for: Candidate) -> None:
        """Record that the vote of a Ready is durable. Only now does a candidate's vote for itself count."""
        state = self._state
        state.durable_vote = (term, voted_for)
        state.can_vote = True
        if state.role is Role.CANDIDATE and state.vote_durable:
            self._act_on_vote(self._election.count(state.node_id, granted=True))

    def applied(self, index: int) -> None:
        """Record that the driver has applied all entries up to `index`."""
        assert self._state.applied_index <= index <= self._state.commit_index
        self._state.applied_index = index

    def read_index(self, token: int) -> bool:
        """Request an index at which a read is linearizable. Return False if this node is not the leader.

        The token comes back with that index in `Ready.reads`, or alone in `Ready.lost_reads`.
        """
        if self._leadership is None:
            return False
        self._leadership.read(token)
        return True

    # Snapshots and log compaction.

    def installed(self, point: LogPoint, configuration: Configuration) -> None:
        """Continue after `point`, where a fetched snapshot has durably replaced the store and the log."""
        state = self._state
        assert self._leadership is None
        if point.index <= state.log.base.index:
            return

        if state.log.end_at(point.index) == point:
            # The local log agrees with the snapshot, so the frames after `point` stay.
            state.log.drop_before(point)
            state.memberships.drop_before(point.index)
            state.durable_index = max(state.durable_index, point.index)
        elif point.index <= state.commit_index:
            self.diverge(f"the snapshot at {point} contradicts what is committed here")
            return
        else:
            state.log.reset(point)
            state.memberships.reset(point.index, configuration)
            state.durable_index = point.index
            state.outbox.restart(point.index)

        if point.term > state.term:  # The snapshot is from a later leader, which has not been heard yet.
            self._follow(point.term)
        state.commit(point.index)
        state.applied_index = max(state.applied_index, point.index)
        state.snapshot = max(state.snapshot, point)
        state.lift_floor()

        if state.leader:
            reply = AppendReply(
                state.term, ok=True, match_index=point.index, match_term=point.term, round=NO_ROUND
            )
            state.reply(state.leader, reply)

    def compact_to(self, point: LogPoint) -> None:
        """Forget the log up to `point`, an applied frame end that a durable snapshot covers."""
        state = self._state
        assert point.index <= state.applied_index
        if point.index > state.log.base.index:
            state.log.drop_before(point)
            state.memberships.drop_before(point.index)
            state.durable_index = max(state.durable_index, point.index)

    def snapshot_published(self, point: LogPoint) -> None:
        """Record the newest snapshot that others may fetch. It is offered in place of compacted entries."""
        assert point.index <= self._state.commit_index
        self._state.snapshot = max(self._state.snapshot, point)

    # Control of leadership and membership.

    def transfer_to(self, node_id: str) -> None:
        """Hand leadership to this voter. The leader gives up after an election timeout."""
        assert self._leadership is not None
        self._leadership.transfer_to(node_id)

    def retire(self, node_id: str, incarnation: Incarnation) -> None:
        """Stop counting the acknowledgements of a member that is about to discard its state.

        They no longer prove that it has a copy. For the rest of this leadership, those of `incarnation` and
        of earlier processes are ignored, however late they arrive. After the member's next start, its
        acknowledgements count again.
        """
        if self._leadership is not None:
            self._leadership.retire(node_id, incarnation)

    def step_down(self, reason: str) -> None:
        """Stop leading at once, and tell the voter with the most complete log to campaign."""
        if self._leadership is not None:
            self._leadership.abdicate()
            self._follow(self._state.term, reason=reason)

    def defer_campaigns(self, is_deferred: bool) -> None:
        """Leave elections to the other voters, or take part again. This node votes in either case."""
        self._election.is_deferred = is_deferred

    def diverge(self, reason: str) -> None:
        """Stop permanently, because this node's data differs from that of the others (R5)."""
        self._state.diverge(reason)
        if self._leadership is not None:
            self._follow(self._state.term, reason=reason)

    # Output.

    def ready(self) -> Ready | None:
        """Return the driver's work since the last call, or None if there is none."""
        state = self._state
        if self._leadership is not None:
            self._leadership.flush()

        role = (state.role, state.term, state.leader)
        role_changed = role != self._reported_role
        commit_advanced = state.commit_index != self._reported_commit_index
        self._reported_role = role
        self._reported_commit_index = state.commit_index
        return state.outbox.take(state.commit_index, commit_advanced, role_changed)

    # Message handlers.

    def _on_append_reply(self, sender: str, reply: AppendReply, incarnation: Incarnation) -> None:
        if reply.term > self._state.term:
            self._follow(reply.term, reason=f"{sender} is in the later term {reply.term}")
        elif reply.term == self._state.term and self._leadership is not None:
            self._leadership.on_reply(sender, reply, incarnation)
            if not self._state.memberships.is_voter:
                self._resign_if_removed()

    def _on_leader(self, sender: str, message: Append | SnapshotOffer) -> None:
        """Handle a message that only a leader sends, and follow the sender unless its term is over."""
        state = self._state
        if message.term < state.term:
            self._follower.reject_stale(sender)
            return
        if message.term == state.term and state.leader and state.leader != sender:
            self.diverge(f"{state.leader} and {sender} both lead term {state.term}")
            return

        if message.term > state.term or state.role is not Role.FOLLOWER or state.leader != sender:
            self._follow(message.term, leader=sender, reason=f"{sender} leads term {message.term}")
        self._election.heard_leader()

        if isinstance(message, Append):
            self._follower.on_append(sender, message)
        else:
            self._follower.on_offer(sender, message)

    def _on_vote_request(self, candidate: Candidate, request: VoteRequest) -> None:
        state = self._state
        if not state.can_vote:
            return

        if request.term > state.term:
            # A candidate must not depose a live leader, unless the leadership is being transferred.
            if self._election.in_lease() and not request.transfer:
                return
            if not request.pre:
                self._follow(request.term, reason=f"{candidate.node_id} campaigns in term {request.term}")
        self._election.reply(candidate, request)

    def _on_vote_reply(self, sender: str, reply: VoteReply, incarnation: Incarnation) -> None:
        state = self._state

        # A node id can outlive its disk, so check the storage ids of both the voter and the candidate.
        is_from_member = state.memberships.storages.get(sender) == incarnation.storage_id
        if not is_from_member or reply.candidate != state.candidate.storage_id:
            return

        if reply.pre and reply.granted:
            # A granted pre-vote repeats the requested term, which this node has not entered yet.
            if state.role is Role.PRECANDIDATE and reply.term == state.term + 1:
                self._act_on_vote(self._election.count(sender, granted=True))
        elif reply.term > state.term:
            self._follow(reply.term, reason=f"{sender} is in the later term {reply.term}")
        elif reply.term == state.term:
            expected_role = Role.PRECANDIDATE if reply.pre else Role.CANDIDATE
            if state.role is expected_role:
                self._act_on_vote(self._election.count(sender, reply.granted))

    def _on_timeout_now(self, sender: str, message: TimeoutNow) -> None:
        """Campaign without a pre-vote, if the current leader hands its leadership to this node."""
        state = self._state
        if (message.term, sender) == (state.term, state.leader) and self._election.may_campaign():
            self._campaign(pre=False, transfer=True)

    # Role changes.

    def _campaign(self, pre: bool, transfer: bool = False) -> None:
        """Start a pre-vote, which only tests whether this node could win, or an election in a new term."""
        state = self._state
        assert self._leadership is None
        state.leader = ""
        if pre:
            state.role = Role.PRECANDIDATE
        else:
            state.role = Role.CANDIDATE
            state.set_vote(state.term + 1, state.candidate)
        self._act_on_vote(self._election.request_votes(pre, transfer))

    def _act_on_vote(self, result: Vote) -> None:
        if result is Vote.LOST:
            self._follow(self._state.term)
        elif result is Vote.WON and self._state.role is Role.PRECANDIDATE:
            self._campaign(pre=False)
        elif result is Vote.WON:
            self._lead()

    def _lead(self) -> None:
        state = self._state
        assert state.role is Role.CANDIDATE and state.durable_vote == (state.term, state.candidate)
        state.role = Role.LEADER
        state.leader = state.node_id
        self._election.heard_leader()
        self._leadership = Leadership(state)

    def _follow(self, term: int, leader: str = "", reason: str = "") -> None:
        """Become or stay a follower of `leader` ("" if unknown). A leader records why it stepped down."""
        state = self._state
        if self._leadership is not None:
            state.outbox.lost_reads += self._leadership.abandon()
            self._leadership = None
            self.step_down_reason = reason

        if term > state.term:
            state.set_vote(term, NO_CANDIDATE)
        if state.role is not Role.FOLLOWER:
            self._election.restart_timer()

        state.role = Role.FOLLOWER
        state.leader = leader
        self._follower.new_leader()

    def _resign_if_removed(self) -> None:
        """Step down as a leader that is no longer a voter, once that change is committed (thesis 4.2.2)."""
        state = self._state
        committed = state.memberships.index <= state.commit_index
        if self._leadership is not None and committed:
            self._leadership.abdicate()
            self._follow(state.term, reason="this node is no longer a voter")
