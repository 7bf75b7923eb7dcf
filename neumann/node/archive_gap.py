"""What a node without `protect` knows about the last gap in its archive.

A later base backup closes a gap. The node cannot see the backups, but each one starts by requesting a
snapshot from the leader. So only that leader knows of the backup, and no node knows whether it has succeeded.
"""

from __future__ import annotations

from neumann.node.replica.replica import Replica


def open_gap_index(replica: Replica) -> int:
    """The index after the last gap, or 0 if this node knows that a later base backup has started."""
    break_index = replica.applier.lag.break_index
    return break_index if break_index > replica.snapshots.requested_index else 0


def is_gap_critical(replica: Replica) -> bool:
    """Whether to report the archive as broken, which raises a critical alert."""
    if replica.leads and not replica.state.archiving.on:
        return False
    has_led_since_gap = replica.leads and replica.applier.lag.break_term == replica.raft.term
    if has_led_since_gap:
        return open_gap_index(replica) > 0
    # Any other node may have missed the backup, so it reports the gap only while its log has it.
    return open_gap_index(replica) > replica.wal.base.index
