"""What a leader does when its timeline is the higher of two: it was restored, and the old cluster runs too.

The higher timeline takes no writes while it waits for the lower one to be fenced. It is fenced itself if the
lower one proves to have been active during the restore (fencing.py). lower_side.py is the counterpart, and
split_brain.py drives both, once in each *round* of probes.

This node is a *copy* if another node with its id, the *original*, still runs on the lower timeline.
"""

from __future__ import annotations

from collections.abc import Mapping

from neumann.format.history import History, encode, relation
from neumann.format.ids import Timeline
from neumann.node.discovery import fencing
from neumann.node.discovery.fencing import Verdict, WaitForLower
from neumann.node.discovery.formation import Formation
from neumann.node.discovery.states import PeerReport
from neumann.node.discovery.timeline_prober import TimelineProber, call_each
from neumann.node.replica.replica import Replica


class HigherSide:
    """Tracks the wait for a lower timeline, and exchanges calls with it, on the node's event loop.

    Attributes:
        wait: Which lower timeline this one waits for, and the evidence so far. None if it does not wait.
        timeline_of_original: The timeline that has replied that this node is a copy, if any.
    """

    def __init__(self, formation: Formation, prober: TimelineProber) -> None:
        self.wait: WaitForLower | None = None
        self.timeline_of_original: Timeline | None = None
        self._formation = formation
        self._prober = prober
        self._callers: dict[str, History] = {}  # the lower leaders that have called in this round, by id

    def forget_term(self) -> None:
        """Forget the wait and the calls of an earlier term."""
        self.wait = None
        self._callers = {}

    def accepts_caller(self, replica: Replica, node_id: str, history: History) -> bool:
        """Return whether a call of STILL_RUNNING from `node_id` counts as a report of a lower timeline.

        The caller must be a configured peer, or lead a timeline from which this one was restored. It must not
        be a member here, because a copy of a member's old disk may call too.
        """
        own = replica.manifest.history
        is_known = node_id in self._formation.peers or relation(own, history) == "ancestor"
        is_member = replica.raft.configuration.member(node_id) is not None
        return is_known and not is_member and history.timeline < replica.identity.timeline

    def remember_caller(self, node_id: str, history: History) -> None:
        """Remember for one round that this leader of a lower timeline still runs."""
        self._callers[node_id] = history

    def add_callers(self, replica: Replica, reports: dict[str, PeerReport]) -> None:
        """Add or amend the report of each caller, so that it shows an active timeline."""
        for node_id, history in self._callers.items():
            report = reports.get(node_id, PeerReport(node_id, history=history, leader=node_id))
            if report.history == history and replica.raft.configuration.member(node_id) is None:
                reports[node_id] = report._replace(activity=fencing.KEEPS_RUNNING)

    def count_round(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Begin, continue or end the wait according to a round's reports, and forget that round's calls."""
        self._callers = {}
        if replica.state.ended:
            self.wait = None
        else:
            self.wait = fencing.next_wait(replica.manifest.history, reports, self.wait)

    async def notify_lower_timeline(self, replica: Replica, reports: Mapping[str, PeerReport]) -> None:
        """Send this history to the timeline that this one waits for. Its leader may be unable to probe."""
        wait = self.wait
        if wait is None or wait.is_ending or wait.verdict is Verdict.ACTIVE:
            return

        addresses_by_node = self._prober.addresses(replica)
        addresses = {
            addresses_by_node.get(node_id, "")
            for node_id, report in reports.items()
            if report.history == wait.lower.history and report.activity  # Earlier releases lack the RPC.
        }

        # A copy stops naming itself. Otherwise it would take over as soon as its original restarts.
        own_id = replica.identity.node_id
        leader_id = "" if self.timeline_of_original == wait.lower.timeline else own_id
        params: list[object] = [own_id, encode(replica.manifest.history), leader_id]
        is_copy = any(await call_each(replica, addresses, fencing.SEND_HISTORY, params))
        if is_copy:
            self.timeline_of_original = wait.lower.timeline
