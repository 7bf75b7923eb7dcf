"""Declares the reply of `GET /admin/status`, which is `StatusReply` below, and its parts.

The types are plain dictionaries at run time, and times are RFC 3339 text. The reader may run another release
than the node, so never rename or remove a key, and make a new one optional. admin_replies.py has the other
conventions.

Commands read this reply through `StatusView` (status.py), because most keys can be absent, and mypy does
not report code that indexes an optional key.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NotRequired, TypedDict

# --- the cluster -----------------------------------------------------------------------------------


class ProblemJson(TypedDict):
    """A reason why the cluster is not SAFE, or a note."""

    step: str
    cause: str
    remedy: str


class RemedyStepJson(TypedDict):
    """One step of a remedy, and the condition under which it applies."""

    text: str
    condition: str


class MemberJson(TypedDict):
    """A member of the cluster. Every list of members has the first three keys.

    Attributes:
        storage_id: The id of its data directory, which is empty until it has `joined`.
        successor: The id of a new data directory that is catching up to replace a lost one.
        match: The index up to which its log is known to match the reporting node's.
        contact_age_s: The time since the reporting node last heard from it.
    """

    node_id: str
    role: str
    address: str
    storage_id: NotRequired[str]
    joined: NotRequired[bool]
    successor: NotRequired[str | None]
    match: NotRequired[int | None]
    lag_entries: NotRequired[int | None]
    contact_age_s: NotRequired[float | None]
    free_bytes: NotRequired[int | None]


class PublishedJson(TypedDict):
    """The newest published snapshot."""

    id: str
    index: int
    time: str
    age_s: float


class PauseJson(TypedDict):
    """A pause of writes."""

    owner: str
    until: str
    reason: str


# --- protection and the archive --------------------------------------------------------------------


class WindowJson(TypedDict):
    """A range of the log that can be restored."""

    timeline: str
    first_index: int
    last_index: int
    first_time: str | None
    last_time: str | None


class StepResultJson(TypedDict):
    """The result of a backup, a verification or a drill."""

    backup: str
    time: str | None
    error: str


class CopyJson(TypedDict):
    """The last successful off-site copy."""

    every_seconds: float
    target: str
    time: str | None
    backup: str
    data_time: str | None
    problem: ProblemJson | None


class DamageJson(TypedDict):
    """The number of corrupt backups, and the time that cannot be restored without them."""

    backups: int
    lost_seconds: float
    first_time: str | None
    last_time: str | None


class ProtectionJson(TypedDict):
    """The state of automatic backups (`[backup] protect`). See `ProtectionStatus` in status.py."""

    repository: str
    problems: Sequence[ProblemJson]
    window: WindowJson | None
    lag_seconds: float
    lag_limit_seconds: float
    broken: bool
    last_upload: str | None
    last_probe: str | None
    last_backup: StepResultJson | None
    last_verification: StepResultJson | None
    last_drill: StepResultJson | None
    copy: NotRequired[CopyJson | None]
    damage: NotRequired[DamageJson | None]


class LegacyProtectionJson(TypedDict):
    """The state of protection, as the status of the archive repeats it."""

    place: str
    last_backup: str | None
    last_verified: str | None
    proven_by: str
    failures: Mapping[str, int]
    last_error: str


class RepositoryJson(TypedDict):
    """What the leader, or the command itself, has found in the repository at the location `place`."""

    place: str
    windows: Sequence[WindowJson]
    is_good: bool | None
    error: str


class ArchiveReply(TypedDict):
    """The state of the log archive. Without a leader, a member reports only the first two keys.

    Attributes:
        on: Whether archiving is enabled.
        through: The last archived index.
        trouble: The cause of a current problem, or "".
        chain: The checksum of the frame that ends at `through` (frame.py), if the leader knows it.
    """

    on: bool
    through: int
    state: NotRequired[Literal["off", "trouble", "archiving"]]
    trouble: NotRequired[str]
    command: NotRequired[str]
    chain: NotRequired[int | None]
    backlog_segments: NotRequired[int]
    backlog_bytes: NotRequired[int]
    lag_seconds: NotRequired[float]
    lag_entries: NotRequired[int]
    broken: NotRequired[bool]
    files_total: NotRequired[int]
    failures: NotRequired[Mapping[str, int]]
    failures_in_a_row: NotRequired[int]
    recoverable_until: NotRequired[str | None]
    recoverable_age_s: NotRequired[float | None]
    protect: NotRequired[LegacyProtectionJson | None]
    last_file: NotRequired[str]
    last_error: NotRequired[str]
    last_success: NotRequired[str | None]
    last_failure: NotRequired[str | None]
    repo: NotRequired[RepositoryJson]


class BackupSettingsJson(TypedDict):
    """The `[backup]` settings of an embedded store, which has no configuration file to read them from."""

    repo: str
    backup_every: float
    keep_snapshot_days: int
    keep_full_days: int
    keep_weekly_days: int
    keep_min: int


# --- the whole reply -------------------------------------------------------------------------------


class StatusReply(TypedDict, total=False):
    """The status, or a part that is merged into it. A whole reply always has `verdict` and `reason`."""

    verdict: Literal["SAFE", "DEGRADED", "DOWN"]
    reason: str
    remedy: str
    remedy_steps: Sequence[RemedyStepJson]
    problems: Sequence[ProblemJson]
    redundancy: str
    # These come from the leader or, if there is none, from any member.
    notes: Sequence[ProblemJson]
    node_id: str
    cluster_id: str
    timeline: str
    leader: str
    term: int
    commit_index: int
    applied_index: int
    leader_time: str | None
    batch_rows_max: int | None
    voters_wanted: int
    members: Sequence[MemberJson]
    snapshot: PublishedJson | None
    archive: ArchiveReply
    protection: ProtectionJson | None
    paused: PauseJson | None
    # These come from the node that received the request.
    is_embedded: bool
    data_dir: str
    backup_settings: BackupSettingsJson
    certificate_expires: str | None
    encryption_key_file: str
    repository: str
    served_by: str
