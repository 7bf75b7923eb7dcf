"""Decides what a node without `protect` reports about the last gap in its WAL archive.

A restore cannot replay the log across a gap, so the gap is *open* until a later state can be restored. The
leader learns that from its check of `[backup] repo` (protection/repository_watch.py), or from a backup that
has finished. The log does not record it, so no other node knows. A leader remembers an open gap across its
restarts (replica/gap_note.py).
"""

from __future__ import annotations

from neumann.node.replica.replica import Replica


def open_gap_index(replica: Replica) -> int:
    """Return the index after the last gap, or 0 if there is none or a later state can be restored."""
    lag = replica.applier.lag
    return lag.break_index if lag.break_index > lag.restorable_index else 0


def is_gap_critical(replica: Replica) -> bool:
    """Return whether to report the archive as broken, which raises a critical alert."""
    if replica.leads and not replica.state.archiving.on:
        return False

    has_led_since_gap = replica.leads and replica.applier.lag.break_term == replica.raft.term
    if has_led_since_gap:
        return open_gap_index(replica) > 0

    # Any other node may have missed the backup, so it reports the gap only while its log has it.
    return open_gap_index(replica) > replica.wal.base.index
