"""The bugs that test_mutations.py plants, mostly in the Raft core, to show that tests find them.

Each `Mutation` (plant.py) starts with a description of the faulty behaviour. In `function` of `module`, the
source text `old` becomes `new`, and each of its `tests` must then fail. `bugs` are row numbers in
tests/known_bugs.py, which lists bugs of other implementations; the mutations follow that order.
"""

from tests.campaigns.mutations.plant import Mutation
from tests.known_bugs import ELECTION, FRAMES, LESSONS, MEMBERS, READS, REPLICATION

# Modules of the product.
CORE_MODULE = "neumann.raft.core"
ELECTION_MODULE = "neumann.raft.election"
FOLLOWER_MODULE = "neumann.raft.follower"
REPLICATION_MODULE = "neumann.raft.replication"
STATE_MODULE = "neumann.raft.state"
LOCK_MODULE = "neumann.client.locks.lock"

# Test files below tests/, as prefixes of node ids. ELECTION, FRAMES and the other imported ones are too.
LOCK_TESTS = "client/locks/test_locks_simulated.py::"
OFFER_TESTS = "client/queues/test_offers.py::"
STALE_READ_TEST = (
    "raft/test_slow_links.py::test_the_refusal_of_a_message_from_an_earlier_term_confirms_no_read"
)

MUTATIONS = (
    Mutation(
        "a configuration is proposed before an entry of the own term is committed",
        module=REPLICATION_MODULE,
        function="Leadership.configuration_pending",
        old="uncommitted or not self.own_term_committed",
        new="uncommitted",
        bugs=(1,),
        tests=(MEMBERS + "test_no_configuration_before_an_entry_of_the_own_term_is_committed",),
    ),
    Mutation(
        "a configuration in the log changes nothing",
        module=STATE_MODULE,
        function="RaftState.append",
        old="self.memberships.append_frame(frame)",
        new="pass",
        bugs=(2,),
        tests=(MEMBERS + "test_a_configuration_is_in_force_from_its_append_on_leader_and_follower",),
    ),
    Mutation(
        "configurations after the snapshot are forgotten at a start",
        module=STATE_MODULE,
        function="RaftState.__init__",
        old="in initial.later_configurations:",
        new="in ():",
        bugs=(3,),
        tests=(MEMBERS + "test_a_snapshot_brings_its_configuration_and_the_log_the_later_ones",),
    ),
    Mutation(
        "a snapshot that does not name this node is refused",
        module=CORE_MODULE,
        function="Raft.installed",
        old="if point.index <= state.log.base.index:",
        new="if point.index <= state.log.base.index or configuration.member(state.node_id) is None:",
        bugs=(4,),
        tests=(MEMBERS + "test_a_blank_node_that_needs_dropped_entries_starts_from_the_snapshot",),
    ),
    Mutation(
        "a leader counts what it has written and not synced",
        module=REPLICATION_MODULE,
        function="Leadership.advance_commit",
        old="state.durable_index if state.memberships.is_voter else 0",
        new="(state.log.last.index if state.is_voter else 0)",
        bugs=(7,),
        tests=(LESSONS + "test_a_sole_voter_commits_only_what_its_own_disk_has",),
    ),
    Mutation(
        "a vote is given and not written",
        module=STATE_MODULE,
        function="RaftState.set_vote",
        old="self.outbox.vote = (term, voted_for)",
        new="self.durable_vote = (term, voted_for)",
        bugs=(12,),
        tests=(
            ELECTION + "test_one_vote_in_a_term_and_it_is_kept_over_a_restart",
            REPLICATION + "test_unsynced_frames_and_votes_may_vanish_with_all_nodes",
        ),
    ),
    Mutation(
        "an entry of an earlier term is committed by counting",
        module=REPLICATION_MODULE,
        function="Leadership.advance_commit",
        old="index >= self.first_index and ",
        new="",
        bugs=(14,),
        tests=(REPLICATION + "test_figure_8_an_entry_of_an_earlier_term_is_not_committed_by_counting",),
    ),
    Mutation(
        "the commit index follows whatever a leader says",
        module=STATE_MODULE,
        function="RaftState.commit",
        old="if index > self.commit_index:",
        new="if index != self.commit_index:",
        bugs=(15,),
        tests=(FRAMES + "test_the_commit_index_never_falls",),
    ),
    Mutation(
        "an old answer lowers the match",
        module="neumann.raft.progress",
        function="Progress.matched",
        old="        if index <= self.match_index:\n            return False\n",
        new="",
        bugs=(16,),
        tests=("raft/test_progress.py::test_match_never_falls_when_replies_are_reordered",),
    ),
    Mutation(
        "a late, shorter Append cuts the log",
        module=FOLLOWER_MODULE,
        function="Follower._append",
        old="        return frames[-1].header.end if frames else prev\n",
        new="        end = max(frames[-1].header.last_index if frames else prev.index, state.commit_index)\n"
        "        if end < state.log.last.index:\n"
        "            state.truncate_after(end)\n"
        "        return frames[-1].header.end if frames else prev\n",
        bugs=(17,),
        tests=(FRAMES + "test_an_old_shorter_append_cuts_nothing",),
    ),
    Mutation(
        "a follower commits what it has, not what it was shown",
        module=FOLLOWER_MODULE,
        function="Follower.on_append",
        old="state.commit(min(message.commit_index, matched.index))",
        new="state.commit(min(message.commit_index, state.log.last.index))",
        bugs=(18,),
        tests=(FRAMES + "test_the_commit_index_goes_no_further_than_what_the_append_covers",),
    ),
    Mutation(
        "a new leader takes its commit index for the cluster's",
        module=REPLICATION_MODULE,
        function="Leadership.own_term_committed",
        old="self._state.commit_index >= self.first_index",
        new="True",
        bugs=(19,),
        tests=(READS + "test_a_new_leader_serves_no_read_before_it_committed_in_its_term",),
    ),
    Mutation(
        "a read is confirmed by answers to an earlier round",
        module=REPLICATION_MODULE,
        function="Leadership._begin_round",
        old="self._reads.begin(self._round, ",
        new="self._reads.begin(self._round - 1, ",
        bugs=(20,),
        tests=(READS + "test_a_reply_to_an_earlier_round_confirms_nothing",),
    ),
    Mutation(
        "a refused pre-vote repeats the term that was asked for",
        module=ELECTION_MODULE,
        function="Election.reply",
        old="term = request.term if granted else state.term",
        new="term = request.term",
        bugs=(23,),
        tests=(ELECTION + "test_a_node_of_a_lower_term_hears_of_the_term_and_adopts_it",),
    ),
    Mutation(
        "a leader of an earlier term gets no answer",
        module=FOLLOWER_MODULE,
        function="Follower.reject_stale",
        old="self._refuse(sender, self._state.log.last, NO_ROUND)",
        new="pass",
        bugs=(23, 24),
        tests=(
            ELECTION + "test_a_leader_of_a_lower_term_hears_of_the_term_and_steps_down",
            LESSONS + "test_a_node_ahead_in_terms_and_behind_in_its_log_does_not_block_elections",
        ),
    ),
    Mutation(
        "elections begin without a pre-vote",
        module=CORE_MODULE,
        function="Raft.tick",
        old="self._campaign(pre=True)",
        new="self._campaign(pre=False)",
        bugs=(25,),
        tests=(ELECTION + "test_a_node_that_was_cut_off_disturbs_nobody_when_it_comes_back",),
    ),
    Mutation(
        "a leader that steps down names no successor",
        module=CORE_MODULE,
        function="Raft.step_down",
        old="self._leadership.abdicate()",
        new="pass",
        bugs=(27,),
        tests=(ELECTION + "test_step_down_lets_the_follower_with_the_longest_log_lead",),
    ),
    Mutation(
        "an append is sent from before the log's base",
        module=REPLICATION_MODULE,
        function="Leadership._serve",
        old="if progress.next_index <= log.base.index:",
        new="if False:",
        bugs=(28,),
        tests=(REPLICATION + "test_the_log_may_be_dropped_while_it_is_being_sent",),
    ),
    Mutation(
        "a report of a write from before a cut counts",
        module=STATE_MODULE,
        function="RaftState.persisted",
        old="if truncations != self.outbox.truncations or index <= self.durable_index:",
        new="if index <= self.durable_index:",
        bugs=(29,),
        tests=(FRAMES + "test_a_durable_report_of_a_frame_that_was_cut_and_came_back_is_ignored",),
    ),
    Mutation(
        "a snapshot replaces the log after it",
        module=CORE_MODULE,
        function="Raft.installed",
        old="if state.log.end_at(point.index) == point:",
        new="if False:",
        bugs=(30,),
        tests=(FRAMES + "test_an_offer_of_what_the_log_has_is_only_a_commit_index",),
    ),
    Mutation(
        "a repeated command is a new one",
        module="neumann.storage.machine.sessions",
        function="Sessions.recall",
        old="if response is not None:",
        new="if False:",
        bugs=(32,),
        tests=(
            "storage/machine/test_sessions.py::test_a_repeated_command_changes_nothing_and_gets_the_same_response",
        ),
    ),
    Mutation(
        "a node without a vote record votes",
        module=CORE_MODULE,
        function="Raft._on_vote_request",
        old="if not state.can_vote:",
        new="if False:",
        bugs=(33,),
        tests=(ELECTION + "test_no_leader_without_a_vote_record_and_no_vote",),
    ),
    Mutation(
        "a vote binds to a node id alone",
        module=ELECTION_MODULE,
        function="Election.reply",
        old="free = state.voted_for == candidate or (",
        new="free = state.voted_for.node_id == candidate.node_id or (",
        bugs=(33,),
        tests=("raft/test_storages.py::test_one_voter_does_not_vote_for_two_storages_of_one_node",),
    ),
    Mutation(
        "every refusal moves the leader back",
        module=REPLICATION_MODULE,
        function="Leadership._on_refusal",
        old="elif reply.match_index >= progress.next_index - 1 or reply.match_index < progress.match_index:",
        new="elif reply.match_index < 0:",
        bugs=(35,),
        tests=(REPLICATION + "test_old_and_doubled_refusals_do_not_lead_astray",),
    ),
    Mutation(
        "reads are confirmed by nobody",
        module=REPLICATION_MODULE,
        function="Leadership._confirm_reads",
        old="confirmed = self._majority_of_rounds()",
        new="confirmed = self._round",
        bugs=(36,),
        tests=(READS + "test_a_leader_that_was_cut_off_confirms_nothing",),
    ),
    Mutation(
        "votes of any term are counted",
        module=CORE_MODULE,
        function="Raft._on_vote_reply",
        old="elif reply.term == state.term:",
        new="else:",
        bugs=(39,),
        tests=(ELECTION + "test_replies_of_another_term_are_not_counted",),
    ),
    Mutation(
        "acknowledgements of any term are counted",
        module=CORE_MODULE,
        function="Raft._on_append_reply",
        old="elif reply.term == self._state.term and self._leadership is not None:",
        new="elif self._leadership is not None:",
        bugs=(39,),
        tests=(REPLICATION + "test_acknowledgements_of_another_term_are_not_counted",),
    ),
    # The remaining bugs have no row in tests/known_bugs.py. First, more of the Raft core.
    Mutation(
        "the refusal of an earlier term's append repeats its round",
        module=CORE_MODULE,
        function="Raft._on_leader",
        old="reject_stale(sender)",
        new="_refuse(sender, state.log.last, message.round if isinstance(message, Append) else NO_ROUND)",
        tests=(STALE_READ_TEST,),
    ),
    Mutation(
        "the refusal of an earlier term's snapshot offer repeats its round",
        module=CORE_MODULE,
        function="Raft._on_leader",
        old="reject_stale(sender)",
        new=(
            "_refuse(sender, state.log.last, "
            "message.round if isinstance(message, SnapshotOffer) else NO_ROUND)"
        ),
        tests=(STALE_READ_TEST,),
    ),
    Mutation(
        "a voter stops campaigning before its removal is committed",
        module=ELECTION_MODULE,
        function="Election.may_campaign",
        old="state.is_voter or state.is_being_removed",
        new="state.is_voter",
        tests=(MEMBERS + "test_a_removed_voter_campaigns_until_its_removal_is_committed",),
    ),
    # Locks and queues.
    Mutation(
        "a release deletes the lock of whoever holds it",
        module=LOCK_MODULE,
        function="Lock._delete",
        old="lease.removal()",
        new="[row._replace(if_revision=None) for row in lease.removal()]",
        tests=(LOCK_TESTS + "test_a_release_that_finds_the_row_gone_raises_and_spares_the_next_holder",),
    ),
    Mutation(
        "a lease counts from the response to a renewal",
        module="neumann.client.locks.lease",
        function="Lease._renew",
        old="self._extend(sent_s)",
        new="self._extend(self._loop.time())",
        tests=(LOCK_TESTS + "test_a_lease_counts_from_the_request",),
    ),
    Mutation(
        "a deposed leader reports that a lock is held without a read barrier",
        module="neumann.node.reads.lock_turns",
        function="LockTurns._wait",
        old="await self._reads.barrier()",
        new="pass",
        tests=(LOCK_TESTS + "test_a_deposed_leader_does_not_report_a_released_lock_as_held",),
    ),
    Mutation(
        "a node reports that no job is due without a read barrier",
        module="neumann.node.reads.offers",
        function="Offers.offer",
        old="await self._reads.barrier()",
        new="pass",
        tests=(OFFER_TESTS + "test_a_node_that_has_missed_a_job_does_not_report_an_empty_queue",),
    ),
)
