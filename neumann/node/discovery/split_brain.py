"""Split-brain detection: a leader checks whether its peers serve another timeline, and which one is fenced.

fencing.py has the rule. A leader probes at its first leadership, before it serves, then once a second.
It probes its silent members, and the configured peers that are not members: they may be on another timeline.
With TLS, a restored member refuses a leader that its `peers` lacks. The timelines then cannot be compared,
and the restored one may never learn of this one. So this one is not fenced, but does not serve meanwhile.

Feature level 2 brings the entry `Ended`. At level 1, decision.decide compares the timelines once per start.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping
from typing import NamedTuple

from neumann.errors import NeumannError
from neumann.format import rpc
from neumann.format.history import decode, encode, relation
from neumann.format.ids import Timeline
from neumann.format.limits import FENCING_LEVEL
from neumann.format.special import Ended
from neumann.node.discovery import diagnosis, fencing, quorum_loss
from neumann.node.discovery.decision import PeerReport
from neumann.node.discovery.fencing import Meeting, PeerTimeline
from neumann.node.discovery.formation import Formation
from neumann.node.replica.replica import Replica

log = logging.getLogger(__name__)

_HEARD_NS = 1_000_000_000
_NOTIFY_TIMEOUT_S = 1.0
_HELLO_TIMEOUT_S = 2.0
_RESTORED_ROUNDS = 3  # a single lost response must not let this timeline accept writes again


class _RestoredMember(NamedTuple):
    """A member that refuses this leader and serves a higher timeline, and the rounds since it last did."""

    timeline: Timeline
    silent: int = 0


class TimelineGuard:
    """One node's view of the timelines beside its own. Only this class decides whether the node may serve.

    serves          False until the peers have responded, and while a lower timeline has not evaluated it
    has_evaluated   a leader has probed them since this node's start
    """

    def __init__(self, formation: Formation) -> None:
        self.serves = not formation.peers
        self._is_ending = self.has_evaluated = False
        self._leadership: tuple[Replica, int] | None = None
        self._is_probing = False
        self._formation = formation
        self._meeting: Meeting | None = None
        self._beside: list[PeerTimeline] = []
        self._callers: dict[str, PeerReport] = {}
        self._restored_members: dict[str, _RestoredMember] = {}

    @property
    def is_ending(self) -> bool:
        """Whether this timeline is about to end, so that other timelines must not end for it. Only the
        current leader knows that."""
        if self._leadership is None or not self._is_ending:
            return False
        replica, term = self._leadership
        return replica.raft.term == term and replica.raft.role == "leader" and not replica.has_ended

    def on_open(self, replica: Replica) -> None:
        """Even if `peers` is empty, another member may serve another timeline, and must be probed first."""
        if replica.raft.memberships.others and not (self._formation.peers or self.has_evaluated):
            self.serves = False

    def follow(self, leader: str) -> None:
        """A follower serves once it knows a leader, because that one probes the peers."""
        if leader:
            self.serves = True

    def on_start_confirmed(self) -> None:
        """At feature level 1, nothing is fenced. The leader serves if its peers' reports allow it to run."""
        self.serves = True

    def _enter_term(self, replica: Replica) -> None:
        """Forget what an earlier term has found: it may be long ago, or of the timeline before a rejoin."""
        if self._leadership != (replica, replica.raft.term):
            self._leadership = replica, replica.raft.term
            self._is_ending = False
            self._meeting = None
            self._restored_members = {}
            self._callers = {}

    def reason(self, replica: Replica) -> tuple[str, str]:
        """(why this timeline does not serve, what to do), or empty texts if no other timeline is the
        reason."""
        if self._restored_members and replica.raft.role == "leader":
            node_id, member = min(self._restored_members.items())
            node = replica.config.node
            problem = diagnosis.of_restored_member(node_id, member.timeline, f"{node.id}={node.advertise}")
            return problem.cause, problem.remedy
        if not self._beside or self._beside[0].timeline == replica.identity.timeline:  # it has rejoined
            return "", ""
        other = self._beside[0]
        own = fencing.describe(replica.manifest.history)
        lost = quorum_loss.only_here(replica.manifest.history, replica.raft.last.index, other.history)
        both = f"{other.node_id} serves {fencing.describe(other.history)}, and this node is of {own}"
        if replica.raft.leader:
            return f"{both}; one of them ends within {fencing.LIMIT_ROUNDS} s", "wait"
        rejoin = quorum_loss.rejoin(replica.identity.node_id, replica.config.node_flags, lost)
        return f"{both}, which has no leader", rejoin

    def observe(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Remember the timelines that others lead."""
        self._beside = fencing.other_timelines(replica.manifest.history, reports)

    async def probe(self, replica: Replica) -> dict[str, PeerReport]:
        """Probe the peers once as the leader, act on their reports and return them."""
        if self._is_probing:
            return {}
        self._is_probing = True
        try:
            self._enter_term(replica)
            callers = self._callers
            self._callers = {}
            reports = await self._formation.probe(self._unheard(replica))
            replica.peers.foreign = _foreign_members(replica.identity.cluster_id, reports)
            replica.peers.other_timeline = fencing.members_beside(replica.manifest.history, reports)
            members = replica.raft.configuration
            reports |= {n: a for n, a in callers.items() if members.member(n) is None and n not in reports}
            await self._check_refusals(replica, reports)
            self.observe(replica, reports)
            if self._beside:  # it must first apply an entry of its own term
                await replica.wait_until(lambda: replica.is_settled or replica.raft.role != "leader")
            if replica.raft.role == "leader" and not replica.has_ended:
                await self._evaluate(replica, reports)
            return reports
        finally:
            self._is_probing = False

    async def _check_refusals(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Find the members that refuse this leader, and serve a higher timeline."""
        restored = {
            node_id: member._replace(silent=member.silent + 1)
            for node_id, member in self._restored_members.items()
            if node_id not in reports and member.silent < _RESTORED_ROUNDS
        }
        for node_id, address in self._unheard(replica).items():
            failure = self._formation.unreachable.get(node_id)
            # Each refusal closes the connection. With slow lookups, the next probes time out instead.
            has_refused = node_id in restored or (failure is not None and failure.step == diagnosis.REFUSED)
            if has_refused and replica.raft.configuration.member(node_id) is not None:
                timeline = await _served_timeline(replica, node_id, address)
                if timeline is not None and timeline > replica.identity.timeline:
                    restored[node_id] = _RestoredMember(timeline)
        self._restored_members = restored

    async def _evaluate(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        own = replica.manifest.history
        state = replica.state
        winner: PeerTimeline | None = None
        if state.ended is None:
            self._meeting = fencing.meet(own, reports, self._meeting)
            winner = fencing.winner(own, state.term_gaps, self._beside)
            if winner is not None:
                why = (
                    f"{winner.node_id} serves {fencing.describe(winner.history)}, while this timeline was "
                    "inactive"
                )
                await self._end(replica, winner, why)
            elif self._meeting is not None and self._meeting.is_over:
                lower = self._meeting.lower
                why = (
                    f"{lower.node_id} serves {fencing.describe(lower.history)}, and was active when this "
                    "timeline was created"
                )
                await self._end(replica, lower, why)
        self._is_ending = state.ended is None and self._meeting is not None and self._meeting.is_lost
        served = self.serves
        self.serves = state.ended is not None or not (self._meeting or winner or self._restored_members)
        self.has_evaluated = True
        if self.serves != served:
            replica.changed()
        if state.ended is None and winner is None:
            await self._notify_higher_timelines(replica, reports)

    async def _notify_higher_timelines(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Report that this timeline still runs. Their nodes may be unable to probe. A timeline that is about
        to end reports that it has ended, and needs to hear it once more."""
        own = replica.manifest.history
        params: list[object] = [replica.identity.node_id, encode(own)]
        known = self._unheard(replica)
        higher = [
            reports[one.node_id] for one in fencing.led_beside(own, reports) if one.timeline > own.timeline
        ]
        leaders = {known.get(report.leader, report.leader_address) for report in higher}
        for address in sorted(filter(None, leaders)):
            with contextlib.suppress(NeumannError):  # the next round tells it again
                await replica.env.net.call(address, fencing.BESIDE, params, _NOTIFY_TIMEOUT_S)

    async def announce_stop(self, replica: Replica) -> None:
        """A stopping follower has its leader log that the term has lasted until now, and waits briefly for
        that entry. When the whole cluster stops, the leader's own entry may come too late for a quorum."""
        raft = replica.raft
        limit_s = replica.config.raft.election_timeout_ms / 2000
        address = replica.address_of(raft.leader)
        is_follower = raft.role != "leader" and raft.node_id in raft.voters and not replica.has_ended
        if not (is_follower and address and replica.state.feature_level >= FENCING_LEVEL):
            return
        params: list[object] = [raft.node_id, encode(replica.manifest.history)]
        try:
            async with asyncio.timeout(limit_s):
                index = await replica.env.net.call(address, fencing.BESIDE, params, limit_s)
                if index is not None:  # release 0.3.0 returns None
                    await replica.wait_until(lambda: raft.durable_index >= index)
        except (NeumannError, TimeoutError) as error:
            log.info("stopping without a last entry from the leader: %r", error)

    def on_beside(self, replica: Replica, node_id: str, data: bytes) -> int:
        """The leader of a lower timeline calls. It counts like a report if the caller is a configured peer,
        or leads a timeline from which this one was restored. It must not be a member here, because a copy of
        a member's old disk may call too.

        With this node's own history, the call is an `announce_stop`. Returns the last index of the log."""
        history = decode(data, f"the history that {node_id} sent")
        if history == replica.manifest.history and replica.state.pause is None:
            replica.record_activity()
        is_known = (
            node_id in self._formation.peers or relation(replica.manifest.history, history) == "ancestor"
        )
        is_member = replica.raft.configuration.member(node_id) is not None
        if is_known and not is_member and history.timeline < replica.identity.timeline:
            self._enter_term(replica)
            self._callers[node_id] = PeerReport(node_id, history=history, leader=node_id)
        return replica.raft.last.index

    async def _end(self, replica: Replica, successor: PeerTimeline, why: str) -> None:
        """Commit the last entry of this timeline. If that fails, the next round evaluates it again."""
        self._is_ending = True
        self.serves = False
        if lost := quorum_loss.only_here(
            replica.manifest.history, replica.raft.last.index, successor.history
        ):
            why += f", which discards {lost} of this one"
        log.warning("timeline %s ends: %s", replica.identity.timeline, why)
        try:
            await replica.proposer.submit_special(Ended(successor.timeline, why))
        except NeumannError as error:
            log.warning("timeline %s has not ended yet: %s", replica.identity.timeline, error)

    def _unheard(self, replica: Replica) -> dict[str, str]:
        """The addresses of the members and peers that this leader has not heard on its timeline lately."""
        now = replica.env.clock.monotonic_ns()
        states = replica.peers.states
        heard = {node_id for node_id, state in states.items() if now - state.heard_ns <= _HEARD_NS}
        heard.add(replica.identity.node_id)
        members = {member.node_id: member.address for member in replica.raft.configuration.members}
        return {n: at for n, at in {**members, **self._formation.peers}.items() if at and n not in heard}


def _foreign_members(cluster_id: bytes, reports: Mapping[str, PeerReport]) -> dict[str, bytes]:
    """The peers that are members of another cluster than this one, each with the id of its cluster."""
    return {
        node_id: report.history.cluster_id
        for node_id, report in reports.items()
        if report.has_member_state and report.history and report.history.cluster_id != cluster_id
    }


async def _served_timeline(replica: Replica, node_id: str, address: str) -> Timeline | None:
    """The timeline of this cluster that a node serves, according to the greeting that every client gets."""
    params: list[object] = [rpc.PROTOCOL_VERSION, "", replica.identity.cluster_id, None]
    try:
        hello = await replica.env.net.call_separately(address, "hello", params, _HELLO_TIMEOUT_S)
        is_served = hello["node_id"] == node_id and hello["leader"] and not hello.get("has_ended")
        return Timeline.parse(hello["timeline"]) if is_served else None
    except (NeumannError, LookupError, TypeError, ValueError) as error:
        log.debug("%s did not report a timeline of this cluster, and is probed again: %r", node_id, error)
        return None
