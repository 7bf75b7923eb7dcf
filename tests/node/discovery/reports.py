"""The disks and peer reports from which a starting node decides."""

from __future__ import annotations

from neumann.format.history import History, HistoryRecord
from neumann.format.ids import Timeline
from neumann.node.discovery.decision import Decision, decide
from neumann.node.discovery.states import Data, DiskState, PeerReport

CLUSTER, OTHER = b"c" * 16, b"o" * 16
ROOT = HistoryRecord(Timeline(1, 11), None, 0, 0, 0, 0, 1, "bootstrap")
CHILD = HistoryRecord(Timeline(2, 22), Timeline(1, 11), 50, 5, 10**9, 3, 2, "restore")
SIBLING = HistoryRecord(Timeline(2, 33), Timeline(1, 11), 60, 6, 10**9, 3, 2, "restore")
OLD, NEW = History(CLUSTER, (ROOT,)), History(CLUSTER, (ROOT, CHILD))
AUNT, FOREIGN = History(CLUSTER, (ROOT, SIBLING)), History(OTHER, (ROOT,))
ALL = frozenset({"n1", "n2", "n3"})


def choose(
    on_disk: DiskState, *reports: PeerReport, bootstrap: bool = False, node_id: str = "n1"
) -> Decision:
    peers = {peer: f"{peer}:1" for peer in ALL - {node_id}}
    return decide(on_disk, node_id, peers, {a.node_id: a for a in reports}, bootstrap=bootstrap)


def leader(node_id: str = "n2", history: History = OLD, *, lists_us: bool = True) -> PeerReport:
    return PeerReport(
        node_id,
        has_member_state=True,
        history=history,
        leader=node_id,
        leader_address="h:1",
        lists_us=lists_us,
        peers=ALL,
    )


def empty(node_id: str, data: Data | None = None) -> PeerReport:
    return PeerReport(node_id, data=data, peers=ALL, lists_us=True)
