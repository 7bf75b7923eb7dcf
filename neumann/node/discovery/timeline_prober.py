"""Probes and calls the nodes that may be on another timeline, for the leader's check in split_brain.py.

Those are the members and configured peers from which the leader has not heard lately.

A *restored member* is a member that now serves a higher timeline. With TLS, it refuses the probes of a leader
that its `peers` lacks. The prober then learns its timeline, but not the history that fencing compares.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from neumann.env.loggers import get_logger
from neumann.errors import NeumannError
from neumann.format import rpc
from neumann.format.ids import Timeline
from neumann.node.discovery import diagnosis, fencing
from neumann.node.discovery.formation import Formation
from neumann.node.discovery.states import PeerReport
from neumann.node.replica.replica import Replica

if TYPE_CHECKING:
    from neumann.format.data_replies import HelloReply

log = get_logger("neumann.node.discovery.split_brain")

_CALL_TIMEOUT_S = 1.0
_HELLO_TIMEOUT_S = 2.0
_HEARD_NS = 1_000_000_000  # A member that was heard within this time is not probed.
_SILENT_ROUNDS_MAX = 3  # A single lost response must not let this timeline accept writes again.


class _RestoredMember(NamedTuple):
    """A member that refuses this leader and serves a higher timeline, and the rounds since it last did."""

    timeline: Timeline
    silent_rounds: int = 0


class TimelineProber:
    """Collects the reports of one round of probes at a time, on the node's event loop.

    Attributes:
        restored_members: The restored members that refuse this leader, by node id.
    """

    def __init__(self, formation: Formation) -> None:
        self.restored_members: dict[str, _RestoredMember] = {}
        self._formation = formation

    def forget_term(self) -> None:
        """Forget what this node has found as the leader of an earlier term."""
        self.restored_members = {}

    def addresses(self, replica: Replica) -> dict[str, str]:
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

    async def collect_reports(self, replica: Replica) -> dict[str, PeerReport]:
        """Probe the nodes that may be on another timeline, and note for the status what they belong to."""
        reports = await self._formation.probe(self.addresses(replica))
        # With a slow name server, only an occasional probe would reach the nodes of another timeline.
        reports |= await self.probe_again(replica, replica.reports.other_timeline.keys() - reports.keys())

        replica.reports.record_other_histories(
            foreign=_foreign_members(replica.identity.cluster_id, reports),
            other_timeline=fencing.members_of_other_timelines(replica.manifest.history, reports),
        )
        await self._find_restored_members(replica, reports)
        return reports

    async def probe_again(self, replica: Replica, node_ids: Collection[str]) -> dict[str, PeerReport]:
        """Probe these nodes a second time, unless they were heard on this timeline lately."""
        addresses = {n: address for n, address in self.addresses(replica).items() if n in node_ids}
        return await self._formation.probe_again(addresses) if addresses else {}

    async def _find_restored_members(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Find the members that refuse this leader, and serve a higher timeline."""
        restored = {
            node_id: member._replace(silent_rounds=member.silent_rounds + 1)
            for node_id, member in self.restored_members.items()
            if node_id not in reports and member.silent_rounds < _SILENT_ROUNDS_MAX
        }

        for node_id, address in self.addresses(replica).items():
            failure = self._formation.unreachable.get(node_id)
            # Each refusal closes the connection. With slow lookups, the next probes time out instead.
            has_refused = node_id in restored or (failure is not None and failure.step == diagnosis.REFUSED)
            if has_refused and replica.raft.configuration.member(node_id) is not None:
                timeline = await _served_timeline(replica, node_id, address)
                if timeline is not None and timeline > replica.identity.timeline:
                    restored[node_id] = _RestoredMember(timeline)
        self.restored_members = restored


async def call_each(replica: Replica, addresses: Collection[str], method: str, params: list[object]) -> None:
    """Call nodes of another timeline, whether or not they respond."""
    for address in sorted(filter(None, addresses)):
        try:
            # The probe has dropped the shared connection.
            await replica.env.net.call_separately(address, method, params, _CALL_TIMEOUT_S)
        except NeumannError as error:
            log.debug("%s to %s failed, and the next round repeats it: %s", method, address, error)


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
