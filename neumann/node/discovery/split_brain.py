"""Detects split brain: a leader looks for peers on another timeline, and fences its own if the other wins.

A restore creates a *higher* timeline, and nodes of the old, *lower* one may come back. fencing.py decides
which of the two ends. `TimelineGuard` gathers the evidence, and acts on it.

lifecycle/peer_watch.py calls `TimelineGuard.probe` at a node's first leadership, before it serves, and then
once a second. In each such *round*, the leader:

1. Probes the nodes that may be on another timeline: its silent members, and the configured peers that are not
   members.
2. Applies the rule, and so serves, waits, or commits the entry `Ended`.
3. Calls the timelines that it has found, so that a link which works in one direction suffices. A higher
   timeline sends its history (`on_higher_history`), and a lower one reports that it keeps running (`on_still_running`).

With TLS, a restored member refuses a leader that its `peers` lacks. Unless that member sends its history, the
timelines cannot be compared. So the leader's timeline is not fenced, but does not serve meanwhile.

`Ended` needs feature level 2. At level 1, `decision.decide` compares the timelines once per start.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from neumann.errors import NeumannError, WrongHistory
from neumann.format import rpc
from neumann.format.history import History, decode, encode, relation
from neumann.format.ids import Timeline
from neumann.format.limits import FENCING_LEVEL
from neumann.format.special import Ended
from neumann.node.discovery import diagnosis, fencing, fencing_advice, quorum_loss
from neumann.node.discovery.fencing import PeerTimeline, Verdict, WaitForLower
from neumann.node.discovery.formation import Formation
from neumann.node.discovery.states import Activity, PeerReport
from neumann.node.replica.replica import Replica

if TYPE_CHECKING:
    from neumann.format.data_replies import HelloReply

log = logging.getLogger(__name__)

_HEARD_NS = 1_000_000_000  # A member that was heard within this time is not probed.
_SENT_HISTORY_NS = 5_000_000_000  # After this time, its sender may have been stopped or fenced.
_NOTIFY_TIMEOUT_S = 1.0
_HELLO_TIMEOUT_S = 2.0
_RESTORED_ROUNDS = 3  # a single lost response must not let this timeline accept writes again


class _RestoredMember(NamedTuple):
    """A member that refuses this leader and serves a higher timeline, and the rounds since it last did."""

    timeline: Timeline
    silent: int = 0


class _SentHistory(NamedTuple):
    """The history that the leader of a higher timeline has sent, and until when it counts as a report."""

    history: History
    expires_ns: int


class TimelineGuard:
    """One node's view of the other timelines of its cluster, which decides whether the node may serve.

    It is used on the node's event loop, and outlives each replica. One round runs at a time, but the calls of
    other nodes may arrive during it.

    Attributes:
        serves: False until the peers have responded, and while this timeline may have to end.
        has_evaluated: Whether this node has applied the rule as the leader since its start.
    """

    def __init__(self, formation: Formation) -> None:
        self.serves = not formation.peers
        self.has_evaluated = False
        self._formation = formation
        self._is_probing = False

        # What the last reports have shown.
        self._other_timelines: list[PeerTimeline] = []  # They have a leader, and have not ended.
        self._unproven_lower: PeerTimeline | None = None  # Its log shows no activity during the restore.

        # What one leadership, a replica in one term, has found. `_enter_term` resets all of it.
        self._leadership: tuple[Replica, int] | None = None
        self._is_ending = False
        self._wait: WaitForLower | None = None
        self._lower_callers: dict[str, History] = {}  # from `on_still_running`, by node id
        self._higher_callers: dict[str, _SentHistory] = {}  # from `on_higher_history`, by node id
        self._restored_members: dict[str, _RestoredMember] = {}

        # These tell a restored member from a restored *copy*, whose original still runs.
        self._timeline_of_original: Timeline | None = None  # Another node runs there with this node's id.
        self._led_until_ns: dict[tuple[Timeline, str], int] = {}  # The last log time seen under each leader.

    @property
    def is_ending(self) -> bool:
        """Whether this timeline is about to end, so that other timelines must not end for it.

        Only the current leader knows that.
        """
        if self._leadership is None or not self._is_ending:
            return False
        replica, term = self._leadership
        return replica.raft.term == term and replica.raft.role == "leader" and not replica.has_ended

    def on_open(self, replica: Replica) -> None:
        """Withhold service from a newly opened replica whose other members have yet to be probed."""
        # Even if `peers` is empty, another member may serve another timeline.
        if replica.raft.memberships.others and not (self._formation.peers or self.has_evaluated):
            self.serves = False

    def follow(self, leader: str) -> None:
        """Let a follower serve once it knows a leader, because the leader probes the peers."""
        if leader:
            self.serves = True

    def note_leader(self, replica: Replica) -> None:
        """Remember that the leader has run until the log's time, in case this node succeeds it."""
        if replica.raft.leader:
            self._led_until_ns[replica.identity.timeline, replica.raft.leader] = replica.state.time_ns

    def on_start_confirmed(self) -> None:
        """Let a leader at feature level 1 serve, after its peers' reports have allowed it to run."""
        self.serves = True

    def _enter_term(self, replica: Replica) -> None:
        """Forget what an earlier term has found: it may be long ago, or of the timeline before a rejoin."""
        if self._leadership != (replica, replica.raft.term):
            self._leadership = replica, replica.raft.term
            self._is_ending = False
            self._wait = None
            self._restored_members = {}
            self._lower_callers = {}
            self._higher_callers = {}

    def reason(self, replica: Replica) -> tuple[str, str]:
        """Return why this timeline does not serve and what to do, or empty texts if no other is the cause."""
        node = replica.config.node
        own_entry = f"{node.id}={node.advertise}"
        if self._restored_members and replica.raft.role == "leader":
            node_id, member = min(self._restored_members.items())
            problem = diagnosis.of_restored_member(node_id, member.timeline, own_entry)
            return problem.cause, problem.remedy

        # A sole voter that has stepped down, as after a stall, is about to continue the wait.
        decides = replica.raft.role == "leader" or replica.raft.configuration.voters == (node.id,)
        if decides and self._wait and self._wait.lower.timeline < replica.identity.timeline:
            lower = self._wait.lower
            old_nodes = [other.node_id for other in self._other_timelines if other.timeline == lower.timeline]
            is_copy = self._timeline_of_original == lower.timeline
            if is_copy and self._wait.verdict is Verdict.INACTIVE:
                return fencing_advice.for_restored_copy(lower, node.id)
            return fencing_advice.while_waiting(self._wait, old_nodes, own_entry)

        # After a rejoin, the other timeline of the last reports is this node's own.
        if not self._other_timelines or self._other_timelines[0].timeline == replica.identity.timeline:
            return "", ""
        return self._reason_beside(replica, self._other_timelines[0])

    def _reason_beside(self, replica: Replica, other: PeerTimeline) -> tuple[str, str]:
        """Return the reason and remedy of a node that sees another timeline, but cannot apply the rule."""
        own = fencing.describe(replica.manifest.history)
        lost = quorum_loss.only_here(replica.manifest.history, replica.raft.last.index, other.history)
        both = f"{other.node_id} serves {fencing.describe(other.history)}, and this node is of {own}"

        if replica.raft.leader:
            return f"{both}; one of them ends once this one has committed an entry", "wait"
        if self._unproven_lower and len(replica.raft.voters) > 1:
            return fencing_advice.without_leader(self._unproven_lower, replica.raft.voters)
        rejoin = quorum_loss.rejoin(replica.identity.node_id, replica.config.node_flags, lost)
        return f"{both}, which has no leader", rejoin

    def observe(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Remember the timelines that others lead, and update the remedy if this one is fenced."""
        self._other_timelines = fencing.other_timelines(replica.manifest.history, reports)
        wait = fencing.next_wait(replica.manifest.history, reports, before=None)
        self._unproven_lower = None
        if wait is not None and wait.verdict in (Verdict.OPEN, Verdict.INACTIVE):
            self._unproven_lower = wait.lower

        if replica.state.ended is not None:
            self._update_fenced_remedy(replica, replica.state.ended.successor, reports)

    def _update_fenced_remedy(
        self, replica: Replica, successor: Timeline, reports: Mapping[str, PeerReport]
    ) -> None:
        """Tell a fenced replica what to advise if its successor is fenced too, or is unreachable."""
        own = PeerReport(
            replica.identity.node_id,
            history=replica.manifest.history,
            leader=replica.raft.leader,
            peers=frozenset({*self._formation.peers, *replica.raft.configuration.voters}),
            flags=replica.config.node_flags,
            successor=successor,
        )
        replica.record_remedy_if_both_fenced(fencing_advice.if_both_fenced(own, reports))

        steps = []
        if not fencing.members_of_other_timelines(
            replica.manifest.history, reports
        ):  # A mere caller is not among them.
            steps = fencing_advice.to_reach_successor(
                self._formation.unreachable, self._addresses_to_probe(replica)
            )
        replica.record_steps_to_reach_successor(steps)

    async def probe(self, replica: Replica) -> dict[str, PeerReport]:
        """Probe the peers once as the leader, act on their reports and return them."""
        if self._is_probing:
            return {}
        self._is_probing = True
        try:
            self._enter_term(replica)
            reports = await self._collect_reports(replica)
            self.observe(replica, self._with_callers(replica, reports))

            # Do not decide on these reports if the leader must first commit an entry, or would end.
            if self._other_timelines and (not replica.is_settled or self._winner(replica)):
                return await self._confirm_and_evaluate(replica, reports)
            if replica.raft.role == "leader" and not replica.has_ended:
                await self._evaluate(replica, reports)
            return reports
        finally:
            self._is_probing = False

    async def _collect_reports(self, replica: Replica) -> dict[str, PeerReport]:
        """Probe the nodes that may be on another timeline, and note for the status what they belong to."""
        reports = await self._formation.probe(self._addresses_to_probe(replica))
        # With a slow name server, only an occasional probe would reach the nodes of another timeline.
        reports |= await self._probe_again(replica, replica.reports.other_timeline.keys() - reports.keys())

        replica.reports.record_other_histories(
            foreign=_foreign_members(replica.identity.cluster_id, reports),
            other_timeline=fencing.members_of_other_timelines(replica.manifest.history, reports),
        )
        await self._check_refusals(replica, reports)
        return reports

    async def _probe_again(self, replica: Replica, node_ids: Collection[str]) -> dict[str, PeerReport]:
        addresses = {n: address for n, address in self._addresses_to_probe(replica).items() if n in node_ids}
        return await self._formation.probe_again(addresses) if addresses else {}

    def _with_callers(self, replica: Replica, reports: Mapping[str, PeerReport]) -> dict[str, PeerReport]:
        """Add to the reports what the leaders of other timelines have told this one in their own calls."""
        combined = dict(reports)
        for node_id, history in self._lower_callers.items():
            report = reports.get(node_id, PeerReport(node_id, history=history, leader=node_id))
            if report.history == history and replica.raft.configuration.member(node_id) is None:
                combined[node_id] = report._replace(activity=fencing.KEEPS_RUNNING)

        for node_id, sent in self._higher_callers.items():
            if replica.env.clock.elapsed_ns() < sent.expires_ns:
                combined.setdefault(node_id, PeerReport(node_id, history=sent.history, leader=node_id))
        return combined

    async def _confirm_and_evaluate(
        self, replica: Replica, reports: Mapping[str, PeerReport]
    ) -> dict[str, PeerReport]:
        """Wait until this leader can decide, and then act on new reports from the other timelines."""
        term = replica.raft.term

        def still_leads() -> bool:
            return replica.raft.role == "leader" and replica.raft.term == term and not replica.has_ended

        # Only the first entry of this term records the gap before it. No write may follow it unchecked.
        if still_leads() and replica.state.ended is None:
            self._set_serves(replica, serves=False)
        await replica.wait_until(lambda: replica.is_settled or not still_leads())
        if not still_leads():
            return {}

        # Announce the end before the last look: if the other side is ending too, one of the two sees that.
        self._enter_term(replica)
        self._is_ending = self._winner(replica) is not None
        reached = replica.reports.other_timeline.keys()
        confirmed = {n: report for n, report in reports.items() if n not in reached}
        confirmed |= await self._probe_again(replica, reached)
        if still_leads():
            is_unconfirmed = self._is_ending and not reached <= confirmed.keys()
            await self._evaluate(replica, confirmed, may_serve=not is_unconfirmed)
        return confirmed

    def _winner(self, replica: Replica) -> PeerTimeline | None:
        """Return the higher timeline for which this one has yet to end, if there is any."""
        if replica.state.ended is not None:
            return None
        return fencing.winner(replica.manifest.history, _activity(replica), self._other_timelines)

    def _set_serves(self, replica: Replica, *, serves: bool) -> None:
        if self.serves != serves:
            self.serves = serves
            replica.changed()

    async def _check_refusals(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Find the members that refuse this leader, and serve a higher timeline."""
        restored = {
            node_id: member._replace(silent=member.silent + 1)
            for node_id, member in self._restored_members.items()
            if node_id not in reports and member.silent < _RESTORED_ROUNDS
        }

        for node_id, address in self._addresses_to_probe(replica).items():
            failure = self._formation.unreachable.get(node_id)
            # Each refusal closes the connection. With slow lookups, the next probes time out instead.
            has_refused = node_id in restored or (failure is not None and failure.step == diagnosis.REFUSED)
            if has_refused and replica.raft.configuration.member(node_id) is not None:
                timeline = await _served_timeline(replica, node_id, address)
                if timeline is not None and timeline > replica.identity.timeline:
                    restored[node_id] = _RestoredMember(timeline)
        self._restored_members = restored

    async def _evaluate(
        self, replica: Replica, probed: Mapping[str, PeerReport], *, may_serve: bool = True
    ) -> None:
        """Apply the rule to one round of reports: end this timeline, or tell the others about it."""
        state = replica.state
        reports = self._with_callers(replica, probed)
        self._lower_callers = {}  # Each call counts for one round.
        self.observe(replica, reports)

        winner = self._winner(replica)
        wait = None if state.ended else fencing.next_wait(replica.manifest.history, reports, self._wait)
        self._wait = wait
        if winner is not None:
            await self._end(replica, winner, fencing_advice.why_lower_ends(winner))
        elif wait is not None and wait.must_end_now:
            await self._end(replica, wait.lower, fencing_advice.why_higher_ends(wait))

        self._is_ending = state.ended is None and wait is not None and wait.is_ending
        self.has_evaluated = True
        may_serve = may_serve and not (wait or winner or self._restored_members)
        self._set_serves(replica, serves=state.ended is not None or may_serve)

        if state.ended is None and winner is None and replica.is_settled:
            await self._notify_higher_timelines(replica, probed)
            await self._notify_lower_timeline(replica, probed)

    async def _notify_higher_timelines(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Tell the leaders of higher timelines that this one still runs. They may be unable to probe it.

        That includes timelines which report that they have ended: one that is only about to end reports the
        same, and needs to hear this once more.
        """
        own = replica.manifest.history
        addresses_by_node = self._addresses_to_probe(replica)
        leaders = set()
        for other in fencing.timelines_with_leader(own, reports):
            if other.timeline > own.timeline and _verdict(replica, other.history) is not Verdict.INACTIVE:
                _record_evidence(replica, other.history)
                report = reports[other.node_id]
                leaders.add(addresses_by_node.get(report.leader, report.leader_address))
        await _notify(replica, leaders, fencing.STILL_RUNNING, [replica.identity.node_id, encode(own)])

    async def _notify_lower_timeline(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Send this history to the timeline that this one waits for. Its leader may be unable to probe."""
        wait = self._wait
        if wait is None or wait.is_ending or wait.verdict is Verdict.ACTIVE:
            return

        addresses_by_node = self._addresses_to_probe(replica)
        addresses = {
            addresses_by_node.get(node_id, "")
            for node_id, report in reports.items()
            if report.history == wait.lower.history and report.activity  # Earlier releases lack the RPC.
        }

        # A copy stops naming itself. Otherwise it would take over as soon as its original restarts.
        own_id = replica.identity.node_id
        leader_id = "" if self._timeline_of_original == wait.lower.timeline else own_id
        params: list[object] = [own_id, encode(replica.manifest.history), leader_id]
        if any(await _notify(replica, addresses, fencing.SEND_HISTORY, params)):
            self._timeline_of_original = wait.lower.timeline

    async def on_higher_history(self, replica: Replica, node_id: str, data: bytes) -> bool:
        """Accept the history of the higher timeline that `node_id` leads, or pass it on to the leader.

        Returns whether the sender is a copy: a member with its id has run here since the restore.
        Raises WrongHistory unless it is a higher timeline of this cluster (R11 in architecture.md).
        """
        history = decode(data, f"the history that {node_id} sent")
        own = replica.manifest.history
        if history.cluster_id != own.cluster_id or history.timeline <= own.timeline:
            raise WrongHistory(
                f"timeline {history.timeline} of cluster {history.cluster_id.hex()} cannot supersede "
                f"timeline {own.timeline} of cluster {own.cluster_id.hex()}",
                remedy=f"correct `peers` on {node_id}",
            )
        if replica.state.feature_level < FENCING_LEVEL or replica.state.ended is not None:
            return False

        if replica.raft.role != "leader":
            if address := replica.address_of(replica.raft.leader):
                params: list[object] = [replica.identity.node_id, data, node_id]
                return bool(
                    await replica.env.net.call(address, fencing.SEND_HISTORY, params, _NOTIFY_TIMEOUT_S)
                )
            return False

        _record_evidence(replica, history)
        # The call replaces a probe, so it counts only from a node that this leader probes. That excludes an
        # unknown node, and a restored copy of a member whose original still follows this leader.
        if node_id not in self._addresses_to_probe(replica):
            return replica.raft.configuration.member(node_id) is not None
        if self._has_run_since(replica, node_id, history.records[-1].time_ns):
            return True  # The original may only be restarting.

        self._enter_term(replica)
        expires_ns = replica.env.clock.elapsed_ns() + _SENT_HISTORY_NS
        self._higher_callers[node_id] = _SentHistory(history, expires_ns)
        if not replica.is_settled or _verdict(replica, history) is Verdict.INACTIVE:
            self._set_serves(replica, serves=False)  # Writes until the next round would be lost.
        return False

    def _has_run_since(self, replica: Replica, node_id: str, time_ns: int) -> bool:
        """Return whether this process has seen that node lead or follow on this timeline after `time_ns`."""
        seen_ns = self._led_until_ns.get((replica.identity.timeline, node_id), 0)
        if state := replica.peers.states.get(node_id):
            # The time of arrival proves nothing: this process may have been suspended during the restore.
            seen_ns = max(seen_ns, state.status.clock_ns)
        return seen_ns - fencing.CLOCKS_APART_NS > time_ns

    async def announce_stop(self, replica: Replica) -> None:
        """On a stopping follower, have the leader log that the term has lasted until now, and wait briefly.

        That entry is evidence that the timeline was active. When the whole cluster stops, the entry that the
        leader logs at its own stop may come too late for a quorum.
        """
        raft = replica.raft
        limit_s = replica.config.raft.election_timeout_ms / 2000
        address = replica.address_of(raft.leader)
        is_follower = raft.role != "leader" and raft.node_id in raft.voters and not replica.has_ended
        if not (is_follower and address and replica.state.feature_level >= FENCING_LEVEL):
            return

        params: list[object] = [raft.node_id, encode(replica.manifest.history)]
        try:
            async with asyncio.timeout(limit_s):
                index = await replica.env.net.call(address, fencing.STILL_RUNNING, params, limit_s)
                if index is not None:  # release 0.3.0 returns None
                    await replica.wait_until(lambda: raft.durable_index >= index)
        except (NeumannError, TimeoutError) as error:
            log.info("stopping without a last entry from the leader: %r", error)

    def on_still_running(self, replica: Replica, node_id: str, data: bytes) -> int:
        """Handle a node's call that its timeline still runs, and return the last index of the log.

        The caller is the leader of a lower timeline, or a follower of this one in `announce_stop`.
        """
        history = decode(data, f"the history that {node_id} sent")
        if history == replica.manifest.history and replica.state.pause is None:
            replica.record_activity()

        # The call counts like a report if the caller is a configured peer, or leads a timeline from which
        # this one was restored. It must not be a member here, because a copy of a member's old disk may call
        # too.
        is_known = (
            node_id in self._formation.peers or relation(replica.manifest.history, history) == "ancestor"
        )
        is_member = replica.raft.configuration.member(node_id) is not None
        if is_known and not is_member and history.timeline < replica.identity.timeline:
            self._enter_term(replica)
            self._lower_callers[node_id] = history
        return replica.raft.last.index

    async def _end(self, replica: Replica, successor: PeerTimeline, why: str) -> None:
        """Commit the last entry of this timeline. If that fails, the next round evaluates it again."""
        self._is_ending = True
        self.serves = False

        lost = quorum_loss.only_here(replica.manifest.history, replica.raft.last.index, successor.history)
        if lost:
            why += f", which discards {lost} of this one"
        log.warning("timeline %s ends: %s", replica.identity.timeline, why)

        try:
            await replica.proposer.submit_special(Ended(successor.timeline, why))
        except NeumannError as error:
            log.warning("timeline %s has not ended yet: %s", replica.identity.timeline, error)

    def _addresses_to_probe(self, replica: Replica) -> dict[str, str]:
        """Return the addresses of the members and peers that were not heard on this timeline lately."""
        now = replica.env.clock.monotonic_ns()
        states = replica.peers.states
        heard = {node_id for node_id, state in states.items() if now - state.heard_ns <= _HEARD_NS}
        heard.add(replica.identity.node_id)

        members = {member.node_id: member.address for member in replica.raft.configuration.members}
        addresses = {**members, **self._formation.peers}
        return {
            node_id: address for node_id, address in addresses.items() if address and node_id not in heard
        }


def _activity(replica: Replica) -> Activity:
    return Activity(replica.state.term_gaps, replica.state.time_ns)


def _verdict(replica: Replica, higher: History) -> Verdict:
    return fencing.verdict_of_log(replica.manifest.history, _activity(replica), higher)


def _record_evidence(replica: Replica, higher: History) -> None:
    """Log an entry if this leader has been idle since the restore, so that its log shows that it ran."""
    if _verdict(replica, higher) is Verdict.OPEN and replica.state.pause is None:
        replica.record_activity(only_if_serving=False)


async def _notify(
    replica: Replica, addresses: Collection[str], method: str, params: list[object]
) -> list[object]:
    """Call nodes of another timeline, and return the results of those that respond."""
    results: list[object] = []
    for address in sorted(filter(None, addresses)):
        try:
            # The probe has dropped the shared connection.
            results.append(await replica.env.net.call_separately(address, method, params, _NOTIFY_TIMEOUT_S))
        except NeumannError as error:
            log.debug("%s to %s failed, and the next round repeats it: %s", method, address, error)
    return results


def _foreign_members(cluster_id: bytes, reports: Mapping[str, PeerReport]) -> dict[str, bytes]:
    """Return the cluster id of each peer that is a member of another cluster."""
    return {
        node_id: report.history.cluster_id
        for node_id, report in reports.items()
        if report.has_member_state and report.history and report.history.cluster_id != cluster_id
    }


async def _served_timeline(replica: Replica, node_id: str, address: str) -> Timeline | None:
    """Return the timeline of this cluster that a node serves, or None if it does not report one.

    This uses the greeting that every client gets, so it works on a node that refuses probes.
    """
    params: list[object] = [rpc.PROTOCOL_VERSION, "", replica.identity.cluster_id, None]
    try:
        hello: HelloReply = await replica.env.net.call_separately(address, "hello", params, _HELLO_TIMEOUT_S)
        is_served = hello["node_id"] == node_id and hello["leader"] and not hello.get("has_ended")
        return Timeline.parse(hello["timeline"]) if is_served else None
    except (NeumannError, LookupError, TypeError, ValueError) as error:
        log.debug("%s did not report a timeline of this cluster, and is probed again: %r", node_id, error)
        return None
