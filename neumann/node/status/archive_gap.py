"""Decides what a node without `protect` reports about the last gap in its WAL archive.

A restore cannot replay the log across a gap, so the gap is *open* until a later base backup exists. Without
`protect`, the node cannot see the backups. But each backup starts by requesting a snapshot from the leader,
and that request is taken to close the gap. So only that leader knows of the backup, and no node knows whether
it has succeeded.
"""

from __future__ import annotations

from neumann.format.status import Problem
from neumann.node.replica.replica import Replica
from neumann.remedy import admin_command


def open_gap_index(replica: Replica) -> int:
    """Return the index after the last gap, or 0 if there is none or a later backup is known to have begun."""
    break_index = replica.applier.lag.break_index
    return break_index if break_index > replica.snapshots.requested_index else 0


def is_gap_critical(replica: Replica) -> bool:
    """Return whether to report the archive as broken, which raises a critical alert."""
    if replica.leads and not replica.state.archiving.on:
        return False

    has_led_since_gap = replica.leads and replica.applier.lag.break_term == replica.raft.term
    if has_led_since_gap:
        return open_gap_index(replica) > 0

    # Any other node may have missed the backup, so it reports the gap only while its log has it.
    return open_gap_index(replica) > replica.wal.base.index


def gap_notes(replica: Replica) -> list[Problem]:
    """Return a note if a requested snapshot has closed the gap, because its backup may have failed."""
    backup = replica.config.backup
    index = replica.applier.lag.break_index
    if backup.protect or backup.repo:  # The leader, or the command `status`, reads that repository.
        return []
    if not replica.state.archiving.on or not index or open_gap_index(replica):
        return []

    cause = (
        f"archiving was interrupted before index {index}, and the cluster cannot see whether the backup "
        "after that has succeeded"
    )
    drill = admin_command("drill", "--repo", "REPO")
    return [Problem("archive", cause, f"run {drill}; if that fails, take another backup")]
