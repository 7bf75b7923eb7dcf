"""Among nodes that reach each other, at most one timeline is served.

A node with data of a timeline that the cluster left in a restore takes no writes. If a majority of such nodes
comes back, it elects a leader, and that one ends the timeline.
"""

from __future__ import annotations

from neumann.node.node import Node
from tests.sim.checkers.violation import require


def check_stale(node_id: str, node: Node) -> None:
    """Check a stale node after each of its steps."""
    replica = node.replica
    takes_writes = replica is not None and replica.leads and replica.write_gate() is None
    require(not takes_writes, f"{node_id} takes writes on a timeline that was left")
