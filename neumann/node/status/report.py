"""Builds the replies of the admin operations `cluster_info` and `status` from a replica's state.

The replies fit in JSON, with digests in hex and times in ISO 8601, UTC. Their types are declared in
format/admin_replies.py and format/status_replies.py. verdict.py supplies the verdict and its problems. The
*notes* that are added here do not change that verdict.

Throughout, `protection` is the state of the automatic backups. It is None unless this node leads and has
`[backup] protect`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from neumann.backup.archive.archiver import Archiver
from neumann.config import hide
from neumann.format.ids import Member
from neumann.format.manifest import Manifest
from neumann.format.status import (
    Problem,
    ProtectionStatus,
    as_reply,
    problem_to_json,
    protection_to_json,
)
from neumann.format.times import time_text
from neumann.node.replica.replica import Replica
from neumann.node.status.archive_gap import is_gap_critical
from neumann.node.status.backup_setup_note import backup_setup_notes
from neumann.node.status.members import heard_lately, voters_configured
from neumann.node.status.peers_note import peers_notes
from neumann.node.status.verdict import archive_problem, protection_status, repository_check, verdict

if TYPE_CHECKING:
    from neumann.format.admin_replies import ClusterInfoReply, SnapshotJson
    from neumann.format.status_replies import ArchiveReply, MemberJson, PublishedJson, StatusReply


def cluster_info(replica: Replica, rows: int) -> ClusterInfoReply:
    """Describe the cluster: its ids, timelines, members, newest snapshot, and counts of entries and rows."""
    manifest = replica.manifest
    history = manifest.history
    return {
        "cluster_id": history.cluster_id.hex(),
        "timeline": str(history.timeline),
        "node_id": replica.identity.node_id,
        "storage_id": replica.identity.storage_id.hex(),
        "protect": replica.config.backup.protect,
        "leader": replica.raft.leader,
        "term": replica.raft.term,
        "history": [
            {
                "timeline": str(record.timeline),
                "parent": str(record.parent) if record.parent else None,
                "fork_index": record.fork_index,
                "fork_time": time_text(record.fork_time_ns) if record.fork_time_ns else None,
                "base_index": record.base_index,
                "created": time_text(record.time_ns),
                "reason": record.reason,
            }
            for record in history.records
        ],
        "members": [
            {
                "node_id": m.node_id,
                "address": m.address,
                "role": m.role,
                "storage_id": m.storage_id.hex(),
            }
            for m in replica.raft.configuration.members
        ],
        "snapshot": snapshot_info(manifest, replica.snapshots.newest.digest),
        "commit_index": replica.raft.commit_index,
        "applied_index": replica.applier.applied_index,
        "last_index": replica.raft.last.index,
        "time": time_text(replica.state.time_ns),
        "rows": rows,
        "feature_level": manifest.feature_level,
    }


def snapshot_info(manifest: Manifest, digest: bytes) -> SnapshotJson:
    """Describe one snapshot, with the keys of `POST /admin/snapshot`."""
    return {
        "id": manifest.snapshot_id,
        "index": manifest.point.index,
        "term": manifest.point.term,
        "time": time_text(manifest.time_ns) if manifest.time_ns else None,
        "digest": digest.hex(),
    }


def member_statuses(replica: Replica) -> list[MemberJson]:
    """Describe each member as this node knows it. Unknown values are None; the leader knows most."""
    now_ns = replica.env.clock.monotonic_ns()
    return [_member_status(replica, member, now_ns) for member in replica.raft.configuration.members]


def _member_status(replica: Replica, member: Member, now_ns: int) -> MemberJson:
    raft = replica.raft
    match_index: int | None = None  # The last entry that the member is known to have.
    free_bytes: int | None = None
    contact_age_s: float | None = None
    if member.node_id == replica.identity.node_id:
        match_index = raft.durable_index
        free_bytes = replica.space.free_bytes
        contact_age_s = 0.0
    elif peer := replica.peers.states.get(member.node_id):
        free_bytes = peer.status.free_bytes
        contact_age_s = round((now_ns - peer.heard_ns) / 1e9, 3)

    progress = raft.progress.get(member.node_id)
    if progress is not None and progress.counts:
        match_index = progress.match_index

    successor = replica.peers.successors.get(member.node_id)  # The same node with a new disk.
    return {
        "node_id": member.node_id,
        "role": "leader" if member.node_id == raft.leader else member.role,
        "address": member.address,
        "storage_id": member.storage_id.hex(),
        "joined": bool(member.storage_id),
        "successor": successor.storage_id.hex() if successor is not None else None,
        "match": match_index,
        "lag_entries": raft.last.index - match_index if match_index is not None else None,
        "contact_age_s": contact_age_s,
        "free_bytes": free_bytes,
    }


def cluster_status(replica: Replica, archiver: Archiver | None = None) -> StatusReply:
    """Build the status as the leader knows it. Without `archiver`, it has fewer fields about the archive."""
    protection = protection_status(replica)
    raft = replica.raft
    state = replica.state
    notes = _leader_notes(replica) if replica.leads else []

    return {
        **as_reply(verdict(replica, archiver, protection)),
        "notes": [problem_to_json(note) for note in notes],
        "node_id": replica.identity.node_id,
        "cluster_id": replica.identity.cluster_id.hex(),
        "timeline": str(replica.identity.timeline),
        "leader": raft.leader,
        "term": raft.term,
        "commit_index": raft.commit_index,
        "applied_index": replica.applier.applied_index,
        "leader_time": time_text(replica.log_time.now_ns()) if replica.leads else None,
        "batch_rows_max": replica.config.limits.batch_rows_max if replica.leads else None,
        "voters_wanted": voters_configured(replica),
        "members": member_statuses(replica),
        "snapshot": _published_snapshot(replica),
        "archive": {"on": state.archiving.on, "through": state.archiving.through}
        if archiver is None
        else archive_status(replica, archiver, protection),
        "protection": protection_to_json(protection) if protection is not None else None,
        "paused": None
        if state.pause is None
        else {
            "owner": state.pause.owner,
            "until": time_text(replica.duties.pause_until_ns(), 3),
            "reason": state.pause.reason,
        },
    }


def _leader_notes(replica: Replica) -> list[Problem]:
    heard = heard_lately(replica)
    notes = replica.full_merges.notes() + peers_notes(replica, heard) + backup_setup_notes(replica, heard)
    if (check := repository_check(replica)) is not None and check.note is not None:
        notes.append(check.note)
    return notes


def _published_snapshot(replica: Replica) -> PublishedJson | None:
    """Describe the newest snapshot in raft/snapshots/, with its age, since a client's clock may differ."""
    manifest = replica.snapshots.published
    if manifest is None:
        return None

    # The first snapshot of a timeline has the time of the restored state, or none.
    time_ns = max(manifest.time_ns, manifest.history.records[-1].time_ns)
    return {
        "id": manifest.snapshot_id,
        "index": manifest.point.index,
        "time": time_text(time_ns),
        "age_s": round(max(0, replica.env.clock.wall_ns() - time_ns) / 1e9, 3),
    }


def archive_status(replica: Replica, archiver: Archiver, protection: ProtectionStatus | None) -> ArchiveReply:
    """Build the `archive` section of the status."""
    archiving = replica.state.archiving
    status = archiver.status
    lag = archiver.lag()
    problem = next(iter(protection.problems), None) if protection else archive_problem(replica, archiver)
    trouble = problem.cause if problem else ""

    reached_ns = recoverable_until_ns(replica, protection)
    if protection is not None:
        age_s = protection.lag_s
    else:
        age_s = max((replica.env.clock.wall_ns() - reached_ns) / 1e9, lag.seconds)

    end = replica.wal.end_at(archiving.through)
    body: ArchiveReply = {
        "on": archiving.on,
        "state": "off" if not archiving.on else "trouble" if trouble else "archiving",
        "trouble": trouble,
        "command": hide(replica.config.wal.archive_command),
        "through": archiving.through,
        "chain": end.chain if end is not None else None,
        "backlog_segments": lag.segments,
        "backlog_bytes": lag.bytes,
        "lag_seconds": round(lag.seconds, 3),
        "lag_entries": lag.entries,
        "broken": is_archive_broken(replica, protection),
        "files_total": status.files_total,
        "failures": dict(status.failures),
        "failures_in_a_row": status.failures_in_a_row,
        "recoverable_until": time_text(reached_ns) if reached_ns else None,
        "recoverable_age_s": round(age_s, 3) if reached_ns else None,
        "protect": None,
        "last_file": status.last_file,
        "last_error": status.last_error,
        "last_success": time_text(status.last_success_ns, 3) if status.last_success_ns else None,
        "last_failure": time_text(status.last_failure_ns, 3) if status.last_failure_ns else None,
    }
    if protection is not None:
        _add_protection_fields(body, replica, protection, trouble)
    elif (check := repository_check(replica)) is not None:
        finding = check.problem or check.note
        body["repo"] = {
            "place": check.location,
            "windows": check.windows,
            "is_good": None if check.note else not check.problem,
            "error": finding.cause if finding else "",
        }
    return body


def _add_protection_fields(
    body: ArchiveReply, replica: Replica, protection: ProtectionStatus, trouble: str
) -> None:
    """Add `protect` and `repo`, the form of the protection status that scripts and commands read."""
    metrics = replica.metrics.protected
    body["protect"] = {
        "place": replica.config.backup.protect,
        "last_backup": time_text(metrics.backup_ns, 3) if metrics.backup_ns else None,
        "last_verified": time_text(metrics.proven_ns, 3) if metrics.proven_ns else None,
        "proven_by": metrics.proven_by,
        "failures": dict(metrics.failures),
        "last_error": trouble,
    }

    window = protection_to_json(protection)["window"]
    is_known = bool(window) or protection.broken
    body["repo"] = {
        "place": protection.repository,
        "windows": [window] if window else [],
        "is_good": bool(window) if is_known else None,
        "error": "" if window else trouble,
    }


def recoverable_until_ns(replica: Replica, protection: ProtectionStatus | None) -> int:
    """Return the time before which all writes are in the archive, or 0 if that is unknown."""
    if protection is None:
        return replica.applier.lag.archived_time_ns
    return replica.env.clock.wall_ns() - round(protection.lag_s * 1e9) if protection.window else 0


def is_archive_broken(replica: Replica, protection: ProtectionStatus | None) -> bool:
    """Return whether the archive counts as broken. With `protect`, its status decides."""
    if protection is not None:
        return protection.broken
    check = repository_check(replica)
    return is_gap_critical(replica) or (check is not None and check.problem is not None)
