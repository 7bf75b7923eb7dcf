"""The leader's half of replication: sends the log to the other members, commits it, and confirms reads.

`Raft` (core.py) creates a `Leadership` when the node wins an election, and drops it when the node steps down.

These terms are not in the paper ("thesis" is Ongaro's dissertation):

    frame        consecutive entries of one term, which are stored, sent and committed together
    driver       the caller, which does all I/O, and calls `tick` at a fixed interval in place of a clock
    member       a voter, or a learner, which receives the log but counts towards no majority
    incarnation  one run of a member: the id of its data directory (storage id), and its start number there
    probe        an empty AppendEntries that finds where two logs agree, before any frames are sent
    log.base     the last entry that log compaction has dropped

How it works:

* The leader sends frames without waiting for replies, and in parallel with its own disk write. A frame of the
  leader's term is committed once it is durable on a majority, and so are all earlier ones (raft paper 5.4.2).
* Every member gets a message at each heartbeat. Heartbeats are numbered rounds, and replies repeat the
  number. A round that a majority acknowledged confirms reads.
* A leader steps down unless, in each election timeout, a majority acknowledges a new round or reports that
  data is arriving (NO_ROUND). On a slow link, a round may wait behind frames for much longer than that.
* The next frames carry the commit index to the followers. If no frames follow, a message of its own does so
  at `send_held`, or else at the second tick after the commit.
* With `config.holds_back`, members that a quorum does not need get their messages in batches (holdback.py).
* Proposals, reads, replies and ticks send nothing themselves. `flush`, called by `Raft.ready`, sends once for
  everything since the last call, so one message carries many frames and one round serves many reads.
"""

from neumann.format.fields import make
from neumann.format.frame import Frame, Kind
from neumann.format.ids import Incarnation, LogPoint
from neumann.format.message import Append, AppendReply, SnapshotOffer, TimeoutNow
from neumann.raft import quorum
from neumann.raft.holdback import Holdback
from neumann.raft.progress import Mode, Progress, successor
from neumann.raft.reads import NO_ROUND, Reads
from neumann.raft.state import RaftState


class Leadership:
    """The paper's "volatile state on leaders", with the leader's timers and rules, for one term."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        self.first_index = state.log.last.index + 1
        """The index of this term's first entry. `N >= first_index` means `log[N].term == currentTerm`."""
        self.progress: dict[str, Progress] = {}
        """The paper's nextIndex[] and matchIndex[], for each other member by its node id."""
        self._retired: dict[bytes, int] = {}
        """By storage id, the start number up to which replies are ignored; see `retire`."""

        # Leadership transfer (thesis 3.10).
        self.transferring = ""
        """The voter to which leadership is being transferred, or ""."""
        self._transfer_ticks = 0
        """Ticks since the transfer began. It is abandoned after an election timeout."""
        self._sent_timeout_now = False
        """Whether the target of the transfer has been told to campaign."""

        # Rounds of heartbeats.
        self._reads = Reads()
        """The linearizable reads that wait for a round (ReadIndex, thesis 6.4)."""
        self._round = 0
        """The number of the current round of heartbeats. Every Append carries it."""
        self._round_confirmed = 0
        """The newest round that a majority has acknowledged."""
        self._is_round_due = True
        """Whether the next flush starts a periodic round: one for the heartbeat timer, as opposed to one for
        reads. The first one announces the new leader."""
        self._heartbeat_ticks = 0
        """Ticks since a periodic round was last due."""

        # The periodic check that a majority is reachable (CheckQuorum, thesis 6.2).
        self._quorum_check_ticks = 0
        """Ticks since the last check."""
        self._quorum_check_round = 1
        """The first round since that check. Replies to earlier ones are too late to count as contact."""

        # What the next flush sends.
        self._commit_index_at_tick = 0
        """The commit index at the last tick. The next tick makes it overdue."""
        self._overdue_commit_index = 0
        """A commit index that has waited long enough for frames to carry it, or 0. The next flush sends an
        empty Append to each member that still lacks it."""
        self._idle_index = 0
        """The commit index at the tick before the last. If the log still ends there, the leader is idle.
        Unlike `_overdue_commit_index`, a flush does not reset it."""
        self._needs_flush = True
        """Whether an input since the last flush may have left something to send, such as a new frame."""
        self.holdback = Holdback()
        """Delays messages to the members that a quorum does not need."""

        self.follow_configuration()

    @property
    def own_term_committed(self) -> bool:
        """Whether an entry of this term is committed, so that the commit index is current (raft paper 8)."""
        return self._state.commit_index >= self.first_index

    # Proposals and membership.

    def follow_configuration(self) -> None:
        """Track the members of the newest configuration: add the new ones, and forget the removed ones."""
        memberships = self._state.memberships
        next_index = self._state.log.last.index + 1

        old_progress = self.progress
        self.progress = {}
        for node_id in memberships.others:
            storage_id = memberships.storages[node_id]
            self.progress[node_id] = old_progress.get(node_id) or Progress(next_index, storage_id)
            self.progress[node_id].configure(storage_id)

        if self.transferring not in memberships.voters:
            self.transferring = ""
        self.holdback.forget_quorums()
        self._needs_flush = True

    def propose(self, frame: Frame) -> None:
        """Append a frame to the local log, and leave the sending to `flush`."""
        state = self._state
        assert frame.header.term == state.term and not self.transferring
        is_configuration = frame.header.kind is Kind.CONFIGURATION
        assert not (is_configuration and self.configuration_pending)

        state.append(frame)
        self._needs_flush = True
        if is_configuration:
            self.follow_configuration()

    @property
    def configuration_pending(self) -> bool:
        """Whether a membership change must wait.

        It waits until the previous one is committed, and also an entry of this leader's term (bug 1 in
        tests/known_bugs.py).
        """
        uncommitted = self._state.memberships.index > self._state.commit_index
        return uncommitted or not self.own_term_committed

    # Timers.

    def tick(self) -> bool:
        """Advance the timers. Return False if no majority has replied within an election timeout."""
        config = self._state.config

        # The commit index of the previous tick has now waited a full tick for frames to carry it.
        self._overdue_commit_index = self._idle_index = self._commit_index_at_tick
        self._commit_index_at_tick = self._state.commit_index

        self._heartbeat_ticks += 1
        if self._heartbeat_ticks >= config.heartbeat_ticks:
            self._heartbeat_ticks = 0
            self._is_round_due = True

        if self.transferring:
            self._transfer_ticks += 1
            if self._transfer_ticks >= config.election_ticks:
                self.transferring = ""

        self._quorum_check_ticks += 1
        if self._quorum_check_ticks >= config.election_ticks:
            self._quorum_check_ticks = 0
            if not self._has_quorum():
                return False
            self._quorum_check_round = self._round + 1
            for progress in self.progress.values():
                progress.is_in_contact = False
        return True

    def skip_tick(self) -> bool:
        """Advance the timers early so that an idle leader can skip a tick. Return whether that was done.

        It is possible if no timer would expire, and the whole log was already committed a tick ago.
        """
        state = self._state
        if (
            self.transferring
            or self._idle_index != state.log.last.index
            or self._heartbeat_ticks + 1 >= state.config.heartbeat_ticks
            or self._quorum_check_ticks + 1 >= state.config.election_ticks
        ):
            return False

        self._heartbeat_ticks += 1
        self._quorum_check_ticks += 1
        return True

    def _has_quorum(self) -> bool:
        """Return whether a majority has been in contact since the last check, this node included."""
        voters = self._state.memberships.voters
        others = [self.progress[voter] for voter in voters if voter in self.progress]
        in_contact = sum(progress.is_in_contact and progress.counts for progress in others)
        return in_contact + self._state.is_voter >= quorum.majority(len(voters))

    # Replies and commits.

    def on_reply(self, sender: str, reply: AppendReply, incarnation: Incarnation) -> None:
        """Handle a reply of this term: commit entries, confirm reads, or move the sender's progress."""
        state = self._state
        progress = self.progress.get(sender)
        if progress is None or (self._retired and self._is_retired(incarnation)):
            return
        if not progress.accept_incarnation(incarnation, state.log.last.index + 1):
            return  # The sender has restarted since it sent this reply.

        # A reply to a recent round counts as contact, and so does a report that data is arriving.
        if reply.round == NO_ROUND or self._quorum_check_round <= reply.round <= self._round:
            progress.is_in_contact = True
        if reply.round == NO_ROUND and progress.mode is Mode.PROBE:
            # That report must not end the probe. The member may yet refuse the arriving frames, and each
            # refusal would then cause all frames to be sent again.
            return

        if progress.round_acknowledged < reply.round <= self._round:
            progress.round_acknowledged = reply.round
            self._confirm_reads()

        if not reply.ok:
            self._on_refusal(progress, reply)
        elif self._in_own_log(reply):
            has_advanced = progress.matched(reply.match_index)
            if has_advanced and reply.match_index > state.commit_index:
                self.advance_commit()

        # The reply may have unblocked a probe, an offer, further frames or a transfer.
        is_replicating = progress.mode is Mode.REPLICATE
        if not is_replicating or progress.next_index <= state.log.last.index or self.transferring:
            self._needs_flush = True

    def retire(self, node_id: str, incarnation: Incarnation) -> None:
        """Stop counting the acknowledgements of a member that will discard its state (`Raft.retire`)."""
        storage_id, start_number = incarnation
        self._retired[storage_id] = max(start_number, self._retired.get(storage_id, 0))

        progress = self.progress.get(node_id)
        if (
            progress is not None
            and progress.incarnation is not None
            and self._is_retired(progress.incarnation)
        ):
            progress.forget(self._state.log.last.index + 1)

    def _is_retired(self, incarnation: Incarnation) -> bool:
        return incarnation.start_number <= self._retired.get(incarnation.storage_id, -1)

    def _in_own_log(self, reply: AppendReply) -> bool:
        """Return whether the acknowledged frame is in this log.

        A reply names the frame by index and term, because replies are not paired with requests.
        """
        log = self._state.log
        if reply.match_index < log.base.index:
            return True  # The frame was compacted, so it is committed.
        point = log.end_at(reply.match_index)
        return point is not None and point.term == reply.match_term

    def _on_refusal(self, progress: Progress, reply: AppendReply) -> None:
        """Move the follower's next index back to where the logs may agree.

        The paper decrements nextIndex by one. Here a refusal's `match_index` and `match_term` are a hint: the
        follower's last entry that may still match.
        """
        log = self._state.log
        point = log.end_before(reply.match_index, reply.match_term)

        if progress.mode is Mode.SNAPSHOT:
            # A follower refuses while it fetches the snapshot. Probe if the log can serve it after all.
            if point is not None and point.index >= progress.match_index:
                progress.probe(point.index + 1)
        elif reply.match_index >= progress.next_index - 1 or reply.match_index < progress.match_index:
            return  # The refusal is outdated: next_index has already moved back, or more has matched since.
        elif point is None:
            progress.offer_snapshot()  # The logs can agree only in the compacted part.
        else:
            progress.probe(max(point.index, progress.match_index) + 1)

    def advance_commit(self) -> None:
        """Commit up to the last index that is durable on a majority, if it is of this leader's term.

        A voter counts only with the storage that the configuration names, so not after its disk was replaced.
        `is_voter` checks that for this node, and `Progress.counts` for the others.
        """
        state = self._state
        progress = self.progress
        voters = state.memberships.voters

        reached = []  # for each voter, the index up to which its log is durable
        for voter in voters:
            if voter == state.node_id:
                reached.append(state.durable_index if state.memberships.is_voter else 0)
            else:
                reached.append(progress[voter].match_index if progress[voter].counts else 0)

        index = quorum.reached_by_majority(reached)
        if index >= self.first_index and index > state.commit_index:
            state.commit(index)
            if state.config.holds_back and progress:
                self.holdback.committed([v for v, at in zip(voters, reached, strict=True) if at >= index])

    # Requests from `Raft`.

    def read(self, token: int) -> None:
        """Add a linearizable read. Its round begins with the next flush."""
        self._reads.add(token)
        self._needs_flush = True

    def abandon(self) -> list[int]:
        """Give up the unconfirmed reads at the end of the leadership, and return their tokens."""
        return self._reads.abandon()

    def transfer_to(self, node_id: str) -> None:
        """Hand over to this voter as soon as it has the whole log (thesis 3.10)."""
        assert node_id in self.progress and node_id in self._state.memberships.voters
        self.transferring = node_id
        self._transfer_ticks = 0
        self._sent_timeout_now = False
        self._needs_flush = True

    def abdicate(self) -> None:
        """Stop leading: send the commit index, and tell the voter with the most complete log to campaign."""
        self._overdue_commit_index = self._state.commit_index
        self.flush()
        if next_leader := successor(self.progress, self._state.memberships.voters):
            self._state.send(next_leader, TimeoutNow(self._state.term))

    def send_held(self) -> None:
        """Send the frames, the round and the commit index that were held back."""
        self.holdback.release()
        self._overdue_commit_index = self._state.commit_index
        self._needs_flush = True

    # Sending.

    def flush(self) -> None:
        """Send AppendEntries (raft paper figure 2, "Leaders").

        A member gets the frames from its `next_index` on, if the log has any. Otherwise it gets an empty
        message when a round of heartbeats starts, or when the commit index is overdue.

        Frames wait while too many are unacknowledged, or while `holdback` delays them. A member gets a probe
        instead until its log is known to match, and a snapshot offer if its next entry was compacted.
        """
        starts_round = self._is_round_due
        if self._reads.waiting:
            starts_round = starts_round or (self._reads.want_round() and self.own_term_committed)
        if not (starts_round or self._needs_flush or self._overdue_commit_index):
            return

        if starts_round:
            self._begin_round()
        last_index = self._state.log.last.index
        is_urgent = bool(self._overdue_commit_index or self.transferring)
        receivers = self.holdback.choose_receivers(self.progress, last_index, starts_round, is_urgent)
        for node_id, is_heartbeat_due in receivers.items():
            self._serve(node_id, self.progress[node_id], is_heartbeat_due)

        self._needs_flush = False
        self._overdue_commit_index = 0
        if self.transferring:
            self._continue_transfer()

    def _continue_transfer(self) -> None:
        """Tell the target of a leadership transfer to campaign, once it has the whole log."""
        target = self.progress[self.transferring]
        if not self._sent_timeout_now and target.counts and target.match_index == self._state.log.last.index:
            self._sent_timeout_now = True
            self._state.send(self.transferring, TimeoutNow(self._state.term))

    def _begin_round(self) -> None:
        """Begin a round of heartbeats, which also covers the waiting reads."""
        self._round += 1
        self.holdback.begin_round(self.progress, self._state.commit_index, is_periodic=self._is_round_due)
        self._is_round_due = False
        if self.own_term_committed and self._reads.want_round():
            self._reads.begin(self._round, self._state.commit_index)
        self._confirm_reads()

    def _confirm_reads(self) -> None:
        """Release the reads of every round that a majority has acknowledged."""
        confirmed = self._majority_of_rounds()
        if confirmed > self._round_confirmed:
            self._round_confirmed = confirmed
            self._state.outbox.reads += self._reads.confirm(confirmed)
            if self._state.config.holds_back:
                replied = [
                    node_id
                    for node_id, progress in self.progress.items()
                    if progress.round_acknowledged >= confirmed
                ]
                self.holdback.round_confirmed(replied, is_current=confirmed == self._round)

    def _majority_of_rounds(self) -> int:
        """Return the newest round that a majority has acknowledged, this node included."""
        state = self._state
        rounds = []
        for voter in state.memberships.voters:
            if voter == state.node_id:
                rounds.append(self._round if state.memberships.is_voter else 0)
            else:
                progress = self.progress[voter]
                rounds.append(progress.round_acknowledged if progress.counts else 0)
        return quorum.reached_by_majority(rounds)

    def _serve(self, node_id: str, progress: Progress, is_heartbeat_due: bool) -> None:
        """Send one member what it needs next: a snapshot offer, a probe, frames or a heartbeat."""
        log = self._state.log
        if progress.next_index <= log.base.index:
            progress.offer_snapshot()

        if progress.mode is Mode.REPLICATE:
            sent_frames = self._send_frames(node_id, progress)
            lacks_commit_index = progress.commit_sent < self._overdue_commit_index
            if not sent_frames and (is_heartbeat_due or lacks_commit_index):
                self._send_empty(node_id, progress)
        elif is_heartbeat_due or progress.probe_due:
            progress.probe_due = False
            if progress.mode is Mode.SNAPSHOT:
                self._send_offer(node_id)
            else:
                self._send_empty(node_id, progress)

    def _send_frames(self, node_id: str, progress: Progress) -> bool:
        """Send runs of frames as far as flow control allows, and return whether any were sent."""
        state = self._state
        config = state.config
        sent = False
        while progress.next_index <= state.log.last.index:
            frames_left = config.frames_in_flight_max - progress.frames_in_flight
            bytes_left = config.bytes_in_flight_max - progress.bytes_in_flight
            if frames_left <= 0 or bytes_left <= 0:
                break

            run = state.log.run_after(
                progress.next_index - 1, min(bytes_left, config.append_bytes_max), frames_left
            )
            progress.sent(run.last_index, run.frame_count, run.run_bytes)
            self._send_append(node_id, progress, run.prev, run.last_index)
            sent = True
        return sent

    def _send_empty(self, node_id: str, progress: Progress) -> None:
        """Send a message without frames: a heartbeat, a probe, or a new commit index."""
        prev = self._state.log.end_at(progress.next_index - 1)
        assert prev is not None, "progress stands at frame ends"
        self._send_append(node_id, progress, prev, prev.index)

    def _send_append(self, node_id: str, progress: Progress, prev: LogPoint, last_index: int) -> None:
        """Send AppendEntries for the entries after `prev`, up to `last_index`."""
        state = self._state
        progress.commit_sent = min(state.commit_index, last_index)

        # The frames are left empty, for the driver to attach. `make` is a faster `Append(*fields)`.
        fields = (state.term, *prev, state.commit_index, self._round, last_index, ())
        message = make(Append, fields)
        state.send(node_id, message)

    def _send_offer(self, node_id: str) -> None:
        """Send the paper's InstallSnapshot, but without the data, which the member fetches itself."""
        state = self._state
        # Offer nothing older than the log's base, because the log has to continue from the snapshot.
        point = max(state.snapshot, state.log.base)
        state.send(node_id, SnapshotOffer(state.term, *point, self._round))
