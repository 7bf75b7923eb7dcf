"""Runs the election timer, and requests, grants and counts votes. core.py changes the role accordingly.

See sections 5.2 and 5.4 of the Raft paper, and 4.2.3 and 9.6 of Ongaro's thesis.

Starting an election:

* A *pre-vote* tests whether a node could win, and changes no term or vote. Only its winner enters a new term.
* A voter that heard from a leader within the shortest election timeout (its *lease*) ignores candidates,
  except in a leadership transfer. So a node that returns from a partition disturbs no other node.
* If the leader's process seems to be gone, the voters do not wait for that timeout. They start *early*
  pre-votes, one tick apart, in the order of their ids.

Voting:

* A node votes once in a term, and replies only once the vote is durable. The candidate's log must be at least
  as up to date as the voter's log, and as its *floor*: a bound on the entries that it lost to corruption.
* A candidate requests votes, and counts itself, only once its own vote is durable. So the log position that
  it reports survives a crash, and a leadership begins with a durable term (R15 in
  docs/internals/architecture.md).
* A vote is for a node id together with a storage id. If the old disk of a replaced node comes back, it is
  another candidate with the same name.
* A candidate need not be in the voter's configuration (thesis 4.2.2), but it counts only the voters in its
  own.
"""

from neumann.format.ids import NO_CANDIDATE, Candidate
from neumann.format.message import VoteReply, VoteRequest
from neumann.raft import quorum
from neumann.raft.config import Random
from neumann.raft.quorum import Vote
from neumann.raft.state import NO_FLOOR, RaftState, Role

DOUBLINGS_MAX = 4
"""How often the timeout may double. The default then is at least 8 s, for the four syncs of two votes."""


class Election:
    """The election timer of a node, and the tally of its current campaign."""

    __slots__ = (
        "_elapsed_ticks",
        "_granted",
        "_is_early",
        "_last_term_with_leader",
        "_random",
        "_refused",
        "_state",
        "_timeout_ticks",
        "is_deferred",
    )

    def __init__(self, state: RaftState, random: Random) -> None:
        self._state = state
        self._random = random
        self._granted: set[str] = set()
        """The voters that have granted this node's current request for a vote or pre-vote."""
        self._refused: set[str] = set()
        self._is_early = False
        """Whether the timeout was shortened because the leader's process is gone (`Raft.leader_lost`)."""
        self._last_term_with_leader = state.term
        """The last term known to have had a leader. Failed elections since then lengthen the timeout."""
        self.is_deferred = False
        """Whether this node leaves campaigning to the others, for example because its disk is full."""
        self._elapsed_ticks = 0
        self._timeout_ticks = 0
        """The randomized value of `_elapsed_ticks` at which the timer expires."""
        self.restart_timer()

    def heard_leader(self) -> None:
        """Reset the timer, because this term has a live leader."""
        state = self._state
        self._elapsed_ticks = 0
        self._last_term_with_leader = state.term

        # Keep the length of the timeout, unless it was shortened or doubled.
        if self._is_early or self._timeout_ticks >= 2 * state.config.election_ticks:
            self._is_early = False
            self.restart_timer()

    def shorten_timer(self, ticks: int) -> None:
        """Campaign after this many ticks, unless a leader or a candidate comes first."""
        self._is_early = True
        self._elapsed_ticks = 0
        self._timeout_ticks = ticks

    def restart_timer(self, *, pre: bool = False) -> None:
        """Start a new timeout, after this node voted or changed its role."""
        # An election takes two durable votes in a row, which on slow disks outlasts the timeout. So the
        # timeout doubles with each term without a leader. A pre-vote writes nothing, and keeps the short one.
        failed_terms = 0 if pre else max(0, self._state.term - self._last_term_with_leader - 1)
        ticks = self._state.config.election_ticks * 2 ** min(failed_terms, DOUBLINGS_MAX)
        self._elapsed_ticks = 0
        self._timeout_ticks = self._random.randrange(ticks, 2 * ticks)

    def tick(self) -> bool:
        """Advance the timer of a node that does not lead, and return whether it is time to campaign."""
        self._elapsed_ticks += 1
        if self._elapsed_ticks >= self._timeout_ticks:
            return True
        # A sole voter has no other voter to wait for.
        return self._state.is_sole_voter and self._state.role is Role.FOLLOWER

    def skip_tick(self) -> bool:
        """Count the next tick in advance and return True, if the leader was heard during the last tick.

        Resetting the timer forgets that tick, so the timeout ends up to one tick later, and never earlier.
        """
        state = self._state
        if state.role is not Role.FOLLOWER or not state.leader or self._elapsed_ticks != 1:
            return False
        self._elapsed_ticks += 1
        return True

    def may_campaign(self) -> bool:
        """Return whether this node is allowed to start an election.

        A removed voter may campaign until it knows that its removal is committed (thesis 4.2.2). Voters that
        lack that entry may still need its vote, which it refuses to their shorter logs. Its own vote is not
        part of the majority, and it resigns as soon as it has committed the removal.
        """
        if self.is_deferred:
            return False

        state = self._state
        is_eligible = state.is_voter or state.is_being_removed
        return is_eligible and state.can_vote and state.floor == NO_FLOOR and not state.diverged

    def in_lease(self) -> bool:
        """Return whether this node leads, or has heard a leader within the shortest election timeout."""
        state = self._state
        if state.role is Role.LEADER:
            return True
        return state.leader != "" and self._elapsed_ticks < state.config.election_ticks

    def request_votes(self, pre: bool, transfer: bool = False) -> Vote:
        """Request votes from all voters. The caller has set the role and, unless `pre`, the new term."""
        state = self._state
        last = state.log.last
        self._granted.clear()
        self._refused.clear()
        self.restart_timer(pre=pre)

        term = state.term + 1 if pre else state.term
        request = VoteRequest(term, last.index, last.term, pre, transfer)
        send = state.send if pre else state.send_after_sync
        for voter in state.memberships.voters:
            if voter != state.node_id:
                send(voter, request)

        if pre:
            return self.count(state.node_id, granted=True)
        return Vote.PENDING  # `Raft.vote_persisted` counts this node's own vote.

    def count(self, voter: str, granted: bool) -> Vote:
        """Count a voter's first reply, and return the result so far. A win requires this node's own vote."""
        state = self._state
        if voter not in self._granted | self._refused:
            tally = self._granted if granted else self._refused
            tally.add(voter)

        result = quorum.vote_result(state.memberships.voters, self._granted, self._refused)
        if result is Vote.WON and state.node_id not in self._granted:
            return Vote.PENDING
        return result

    def reply(self, candidate: Candidate, request: VoteRequest) -> None:
        """Grant or refuse a vote. Unless it is a pre-vote, the caller has already adopted a later term."""
        state = self._state
        node_id, storage_id = candidate

        # This term's vote is free if the candidate already has it, or if there is no vote and no leader yet.
        free = state.voted_for == candidate or (state.voted_for == NO_CANDIDATE and state.leader == "")
        for_later_term = request.pre and request.term > state.term
        granted = request.term >= state.term and (free or for_later_term) and self._far_enough(request)

        if request.pre:
            term = request.term if granted else state.term
            state.reply(node_id, VoteReply(term, granted, pre=True, candidate=storage_id))
            if self._is_early and state.role is not Role.CANDIDATE:
                self._break_tie(node_id, granted)
            return

        if granted:
            state.set_vote(state.term, candidate)
            self.restart_timer()
        state.send_after_sync(node_id, VoteReply(state.term, granted, pre=False, candidate=storage_id))

    def _break_tie(self, node_id: str, granted: bool) -> None:
        """Yield to a rival's early pre-vote, or repeat this node's own if the rival was refused.

        Early pre-votes come close together. Only one may succeed, or the real vote would be split. Of two
        precandidates that grant each other's request, the lower id goes ahead.
        """
        is_precandidate = self._state.role is Role.PRECANDIDATE
        if granted and (not is_precandidate or node_id < self._state.node_id):
            self._granted.clear()  # without its own vote, this node's pre-vote never succeeds
            self._is_early = False
            self.restart_timer()
        elif is_precandidate and not granted:
            self.shorten_timer(1)  # the rival may have ignored this node's request during its lease

    def _far_enough(self, request: VoteRequest) -> bool:
        """Return whether the candidate's log is at least as up to date as this node's log and floor."""
        last = self._state.log.last
        needed = max((last.term, last.index), self._state.floor)
        return (request.last_term, request.last_index) >= needed
