"""Explains fencing to the operator: what a restored node waits for, and why a timeline ends. No I/O."""

from __future__ import annotations

from collections.abc import Collection

from neumann.node.discovery.fencing import LIMIT_ROUNDS, Meeting, PeerTimeline, Verdict, describe


def while_waiting(meeting: Meeting, old_nodes: Collection[str], own_entry: str) -> tuple[str, str]:
    """Return why the leader of the higher timeline does not serve, and how to end the wait.

    `old_nodes` are the known nodes of the lower timeline, and `own_entry` is this node's ID=HOST:PORT.
    """
    other = f"{meeting.lower.node_id} runs the older {describe(meeting.lower.history)}"
    if meeting.verdict is Verdict.ACTIVE:
        return f"{other}, which was active during the restore, so this timeline is about to end", "wait"

    awaited = {
        Verdict.OPEN: "commit an entry later than the restore, and so decide which timeline continues",
        Verdict.INACTIVE: "fence it, because its log has no entries from the time of the restore",
        Verdict.UNREPORTED: "fence it; it cannot report its log, so this timeline ends soon otherwise",
    }[meeting.verdict]
    nodes = ", ".join(sorted({meeting.lower.node_id, *old_nodes}))
    remedy = (
        f'wait, and check that the older timeline has a quorum, and that its leader has "{own_entry}" in '
        f"`peers` and can reach it; to continue with this timeline without waiting: stop {nodes}, which lets "
        f"this node serve after {LIMIT_ROUNDS} more probes"
    )
    return f"{other}, and this node waits for that timeline's leader to {awaited}", remedy


def why_lower_ends(winner: PeerTimeline) -> str:
    """Return the reason that the last entry of a lower timeline records."""
    return f"{winner.node_id} serves {describe(winner.history)}, while this timeline was inactive"


def why_higher_ends(meeting: Meeting) -> str:
    """Return the reason that the last entry of a higher timeline records."""
    other = f"{meeting.lower.node_id} serves {describe(meeting.lower.history)}"
    if meeting.verdict is Verdict.UNREPORTED:
        return f"{other}, keeps running, and cannot report whether it ran when this timeline was created"
    return f"{other}, and was active when this timeline was created"
