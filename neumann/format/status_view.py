"""Parses a reply of `/admin/status` into the private types through which commands read it.

How much a reply contains depends on the node's state, so `StatusView` divides it into parts:

    any node         the verdict, with its reason and remedy
    a member         also the `ClusterPart`
    with a leader    also the `LeaderPart`

Whatever a node may not know, or an older release may not report, is optional. The type checker therefore
rejects code that works only with a healthy cluster. The public types are in status.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from neumann.format.status import (
    Problem,
    ProtectionStatus,
    RemedyStep,
    Status,
    Verdict,
    as_reply,
    time_from_json,
)

if TYPE_CHECKING:
    from neumann.format.status_replies import BackupSettingsJson, MemberJson, RepositoryJson, StatusReply


@dataclass(frozen=True, slots=True)
class MemberPart:
    """A member, as the reporting node knows it. A number that it does not know is None."""

    node_id: str
    role: str
    address: str
    has_joined: bool
    has_successor: bool
    """Whether it has lost its disk, and a new one is catching up."""
    match_index: int | None
    lag_entries: int | None
    contact_age_s: float | None
    free_bytes: int | None

    @classmethod
    def from_json(cls, member: MemberJson) -> MemberPart:
        """Parse a member in a reply of `/admin/status` or `/admin/members`."""
        return cls(
            node_id=member["node_id"],
            role=member["role"],
            address=member["address"],
            has_joined=member["joined"],
            has_successor=bool(member["successor"]),
            match_index=member["match"],
            lag_entries=member["lag_entries"],
            contact_age_s=member["contact_age_s"],
            free_bytes=member["free_bytes"],
        )


@dataclass(frozen=True, slots=True)
class PausePart:
    """A pause of writes."""

    owner: str
    until: str
    reason: str


@dataclass(frozen=True, slots=True)
class SnapshotPart:
    """The newest published snapshot."""

    id: str
    age_s: float


@dataclass(frozen=True, slots=True)
class ClusterPart:
    """What every member reports. Without a leader, it may be out of date."""

    cluster_id: str
    timeline: str
    commit_index: int
    members: tuple[MemberPart, ...]
    is_archiving: bool
    archived_index: int
    pause: PausePart | None
    snapshot: SnapshotPart | None
    reports_snapshot: bool
    """False up to release 0.9.0. `snapshot` is then None even if there is one."""

    @classmethod
    def from_json(cls, reply: StatusReply) -> ClusterPart:
        pause, snapshot = reply["paused"], reply.get("snapshot")
        return cls(
            cluster_id=reply["cluster_id"],
            timeline=reply["timeline"],
            commit_index=reply["commit_index"],
            members=tuple(map(MemberPart.from_json, reply["members"])),
            is_archiving=reply["archive"]["on"],
            archived_index=reply["archive"]["through"],
            pause=PausePart(pause["owner"], pause["until"], pause["reason"]) if pause else None,
            snapshot=SnapshotPart(snapshot["id"], snapshot["age_s"]) if snapshot else None,
            reports_snapshot="snapshot" in reply,
        )


@dataclass(frozen=True, slots=True)
class RepositoryPart:
    """What the leader, or the command itself, has found in the repository."""

    location: str
    restorable_until: str | None
    error: str

    @classmethod
    def from_json(cls, repo: RepositoryJson) -> RepositoryPart:
        windows = repo["windows"]
        return cls(repo["place"], windows[-1]["last_time"] if windows else None, repo["error"])


@dataclass(frozen=True, slots=True)
class LeaderPart:
    """What only a leader knows, which is mostly the progress of the archive."""

    archive_command: str
    archive_trouble: str
    backlog_segments: int
    lag_entries: int
    lag_s: float
    recoverable_age_s: float | None
    """None while nothing is archived."""
    last_file: str
    last_success: str | None
    last_error: str
    last_failure: str | None
    # Older releases lack these.
    archived_chain: int | None
    protect: str | None
    protection: ProtectionStatus | None
    repository: RepositoryPart | None
    time_ns: int | None
    batch_rows_max: int | None

    @classmethod
    def from_json(cls, reply: StatusReply) -> LeaderPart:
        archive = reply["archive"]
        protect, repo = archive.get("protect"), archive.get("repo")
        return cls(
            archive_command=archive["command"],
            archive_trouble=archive["trouble"],
            backlog_segments=archive["backlog_segments"],
            lag_entries=archive["lag_entries"],
            lag_s=archive["lag_seconds"],
            recoverable_age_s=archive["recoverable_age_s"],
            last_file=archive["last_file"],
            last_success=archive["last_success"],
            last_error=archive["last_error"],
            last_failure=archive["last_failure"],
            archived_chain=archive.get("chain"),
            protect=protect["place"] if protect else None,
            protection=Status(reply).protection,
            repository=RepositoryPart.from_json(repo) if repo else None,
            time_ns=time_from_json(reply.get("leader_time")) or None,
            batch_rows_max=reply.get("batch_rows_max"),
        )


@dataclass(frozen=True, slots=True)
class StatusView:
    """A parsed reply of `/admin/status` from any release. Unknown keys are ignored."""

    verdict: Verdict
    reason: str
    remedy: str
    problems: tuple[Problem, ...]
    notes: tuple[Problem, ...]
    cluster: ClusterPart | None
    """None if the node is not a member."""
    leader: LeaderPart | None
    """None if the verdict is DOWN."""
    # Older releases lack these.
    remedy_steps: tuple[RemedyStep, ...]
    """The steps of `remedy`. Empty if the node has it only as a sentence."""
    redundancy: str | None
    served_by: str | None
    is_embedded: bool | None
    encryption_key_file: str | None
    """Empty if the node has no key."""
    certificate_expires: str | None
    backup_settings: BackupSettingsJson | None
    """Keys of `[backup]`. Only an embedded store reports them, because it has no configuration file."""

    @property
    def is_serving(self) -> bool:
        return self.verdict != "DOWN"

    @property
    def members(self) -> tuple[MemberPart, ...]:
        """The members that the node knows of."""
        return self.cluster.members if self.cluster is not None else ()

    @classmethod
    def from_json(cls, body: Mapping[str, object]) -> StatusView:
        reply = as_reply(body)
        status = Status(reply)
        is_member = "cluster_id" in reply
        return cls(
            verdict=status.verdict,
            reason=status.reason,
            remedy=status.remedy,
            problems=status.problems,
            notes=status.notes,
            cluster=ClusterPart.from_json(reply) if is_member else None,
            leader=LeaderPart.from_json(reply) if is_member and status.verdict != "DOWN" else None,
            remedy_steps=tuple(
                RemedyStep(step["text"], step["condition"]) for step in reply.get("remedy_steps", ())
            ),
            redundancy=reply.get("redundancy"),
            served_by=reply.get("served_by"),
            is_embedded=reply.get("is_embedded"),
            encryption_key_file=reply.get("encryption_key_file"),
            certificate_expires=reply.get("certificate_expires"),
            backup_settings=reply.get("backup_settings"),
        )
