"""What a node does when its timeline is the lower of two, because a restore has created a higher one.

The lower timeline is fenced if its log shows that it was inactive during the restore (fencing.py). Otherwise
its leader tells the higher timeline that it still runs. higher_side.py is the counterpart, and split_brain.py
drives both.

The higher timeline's leader sends its history, in case it cannot be probed. That must not count if the sender
is a *copy*: a restored node with the id of a member, its *original*, that still runs on this timeline.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from neumann.errors import WrongHistory
from neumann.format.history import History, encode
from neumann.format.ids import Timeline
from neumann.node.discovery import fencing
from neumann.node.discovery.fencing import PeerTimeline, Verdict
from neumann.node.discovery.states import Activity, PeerReport
from neumann.node.discovery.timeline_prober import CALL_TIMEOUT_S, TimelineProber, call_each
from neumann.node.replica.replica import Replica

_SENT_HISTORY_NS = 5_000_000_000  # After this time, its sender may have been stopped or fenced.


class _SentHistory(NamedTuple):
    """The history that the leader of a higher timeline has sent, and until when it counts as a report."""

    history: History
    expires_ns: int


class LowerSide:
    """Keeps the histories that higher timelines have sent, and calls their leaders, on the event loop."""

    def __init__(self, prober: TimelineProber) -> None:
        self._prober = prober
        self._sent_histories: dict[str, _SentHistory] = {}  # by the id of the sender
        self._led_until_ns: dict[tuple[Timeline, str], int] = {}  # the last log time seen under each leader

    def forget_term(self) -> None:
        """Forget the histories that this node has received as the leader of an earlier term."""
        self._sent_histories = {}

    def note_leader(self, replica: Replica) -> None:
        """Remember that the leader has run until the log's time, in case this node succeeds it."""
        if replica.raft.leader:
            self._led_until_ns[replica.identity.timeline, replica.raft.leader] = replica.state.time_ns

    def has_run_since(self, replica: Replica, node_id: str, time_ns: int) -> bool:
        """Return whether this process has seen that node lead or follow on this timeline after `time_ns`."""
        seen_ns = self._led_until_ns.get((replica.identity.timeline, node_id), 0)
        if state := replica.peers.states.get(node_id):
            # The time of arrival proves nothing: this process may have been suspended during the restore.
            seen_ns = max(seen_ns, state.status.clock_ns)
        return seen_ns - fencing.CLOCKS_APART_NS > time_ns

    def remember_history(self, replica: Replica, node_id: str, history: History) -> None:
        """Let the history that `node_id` has sent count as its report for a few seconds."""
        expires_ns = replica.env.clock.elapsed_ns() + _SENT_HISTORY_NS
        self._sent_histories[node_id] = _SentHistory(history, expires_ns)

    def add_callers(self, replica: Replica, reports: dict[str, PeerReport]) -> None:
        """Add a report for each node that has recently sent its history, unless it has a report already."""
        for node_id, sent in self._sent_histories.items():
            if replica.env.clock.elapsed_ns() < sent.expires_ns:
                reports.setdefault(node_id, PeerReport(node_id, history=sent.history, leader=node_id))

    async def notify_higher_timelines(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Tell the leaders of higher timelines that this one still runs. They may be unable to probe it.

        That includes timelines which report that they have ended: one that is only about to end reports the
        same, and needs to hear this once more.
        """
        own = replica.manifest.history
        addresses_by_node = self._prober.addresses(replica)
        leaders = set()
        for other in fencing.timelines_with_leader(own, reports):
            if other.timeline > own.timeline and not was_inactive_at_restore(replica, other.history):
                record_evidence(replica, other.history)
                report = reports[other.node_id]
                leaders.add(addresses_by_node.get(report.leader, report.leader_address))
        await call_each(replica, leaders, fencing.STILL_RUNNING, [replica.identity.node_id, encode(own)])


def require_higher(own: History, history: History, node_id: str) -> None:
    """Raise WrongHistory unless the `history` that `node_id` sent is of a higher timeline of this cluster."""
    if history.cluster_id != own.cluster_id or history.timeline <= own.timeline:
        raise WrongHistory(
            f"timeline {history.timeline} of cluster {history.cluster_id.hex()} cannot supersede "
            f"timeline {own.timeline} of cluster {own.cluster_id.hex()}",
            remedy=f"correct `peers` on {node_id}",
        )


async def forward_history(replica: Replica, node_id: str, data: bytes) -> bool:
    """Pass the history on to the leader, if any, and return whether it finds `node_id` to be a copy."""
    address = replica.address_of(replica.raft.leader)
    if not address:
        return False
    params: list[object] = [replica.identity.node_id, data, node_id]
    return bool(await replica.env.net.call(address, fencing.SEND_HISTORY, params, CALL_TIMEOUT_S))


def find_winner(replica: Replica, others: list[PeerTimeline]) -> PeerTimeline | None:
    """Return the higher timeline among `others` for which this one has yet to be fenced, if there is any."""
    if replica.state.ended is not None:
        return None
    return fencing.winner(replica.manifest.history, _activity(replica), others)


def was_inactive_at_restore(replica: Replica, higher: History) -> bool:
    """Return whether the log shows that this timeline was inactive when the higher one was created."""
    return _verdict(replica, higher) is Verdict.INACTIVE


def record_evidence(replica: Replica, higher: History) -> None:
    """Log an entry if this leader has been idle since the restore, so that its log shows that it ran."""
    if _verdict(replica, higher) is Verdict.OPEN and replica.state.pause is None:
        replica.record_activity(only_if_serving=False)


def _verdict(replica: Replica, higher: History) -> Verdict:
    return fencing.verdict_of_log(replica.manifest.history, _activity(replica), higher)


def _activity(replica: Replica) -> Activity:
    return Activity(replica.state.term_gaps, replica.state.time_ns)
