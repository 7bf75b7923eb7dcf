"""Declares the request and the result of each job that a helper process runs (env/worker.py).

If the package is upgraded under a running node, that node starts helpers of the new release. So keep the keys
of the last release, and make a new one `NotRequired`. tests/format/test_helper_messages.py pins the keys.

The messages travel as MessagePack, so a list or a NamedTuple arrives as a plain tuple.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NotRequired, TypedDict

if TYPE_CHECKING:
    from neumann.format.admin_replies import ClusterInfoReply
    from neumann.format.status_replies import WindowJson


TableFields = tuple[bytes, int, int, int, str, str]
"""The fields of a `TableRef` (manifest.py), which describes a table file."""
ConfigurationFields = tuple[object, ...]
"""The fields of a `Configuration`, which `configuration_from_plain` validates."""
MembershipFields = tuple[tuple[int, int], int, int, ConfigurationFields]
"""The fields of a `Membership`: timeline, term, index and configuration."""


class HelperJob[RequestT: Mapping[str, object], ResultT: Mapping[str, object]](str):
    """The name of a job, which also tells mypy the types of its request and its result."""


class EmptyResult(TypedDict):
    """The result of a check, which raises an error if it fails."""


# --- table files ----------------------------------------------------------------------------------


class TableRequest(TypedDict):
    """Says where a job writes its table file, and with which block size."""

    directory: str
    block_bytes: int


class FlushRequest(TableRequest):
    """Asks to write the changes of the log entries `first` to `last` to a table file."""

    pieces: Sequence[tuple[str, int, int]]
    """The segment path, offset and length of the frames, in order."""
    first: int
    last: int
    skipped: Sequence[int]
    """The indexes of the entries that had no effect."""
    input_bytes: NotRequired[int]
    """About how much the job reads. It decides where the job runs (env/helper_jobs.py)."""


class FlushFramesRequest(TableRequest):
    """Asks for a flush of log frames that are passed in the request, instead of read from segments."""

    label: str
    """Names the temporary file."""
    drop_tombstones: bool
    frames: Sequence[tuple[bytes, Sequence[int]]]
    """The bytes of each frame, and the indexes of its entries that had no effect."""


class MergeRequest(TableRequest):
    """Asks to merge several table files into one."""

    inputs: Sequence[str]
    """The hexadecimal digests of the tables, newest first."""
    drop_tombstones: bool


class TableResult(TypedDict):
    table: TableFields | None
    """None if there was no row to write."""


class VerifyTablesRequest(TypedDict):
    """Asks to check table files for corruption."""

    tables: Sequence[tuple[str, TableFields]]
    """The path and the reference of each table."""


# --- checking and restoring a node's state --------------------------------------------------------


class CountContentRequest(TypedDict):
    """Asks for the row count and the content digest of the published snapshot in `directory`."""

    directory: str
    input_bytes: NotRequired[int]
    """As in `FlushRequest`."""


class CountContentResult(TypedDict):
    rows: int
    content_digest: str
    time_ns: int


class CheckStateRequest(TypedDict):
    """Asks to check that `--new-timeline` can continue with the state in `data_dir`."""

    data_dir: str


class SearchMembersRequest(TypedDict):
    """Asks for the newest membership of a cluster that the repository or the data directory records."""

    repo: str
    key_file: str
    data_dir: str
    cluster_id: bytes
    snapshots: Sequence[MembershipFields]


class SearchMembersResult(TypedDict):
    configuration: ConfigurationFields
    errors: Sequence[str]


class RestoreLatestRequest(TypedDict):
    """Asks to restore the latest state from the configured repository."""

    config: str
    """The node's configuration, as `encode_config` serializes it."""
    to: str
    """The directory to restore into."""


class RestoreLatestResult(TypedDict):
    notes: Sequence[str]


# --- the backup repository ------------------------------------------------------------------------


class RepositoryRequest(TypedDict):
    """Says which repository a job opens, and with which settings."""

    config: str
    """The node's configuration, as `encode_config` serializes it."""
    location: str


class CountedSnapshot(TypedDict):
    """The row count of the snapshot `id`, as the member `node_id` reported it."""

    id: str
    rows: int
    content_digest: str
    node_id: str


class TakeBackupRequest(RepositoryRequest):
    """Asks for a backup of the published snapshot in `directory`."""

    directory: str
    count: CountedSnapshot
    info: ClusterInfoReply
    """The description of the cluster, which the repository stores as `cluster/info`."""
    name: NotRequired[str]


class TakeBackupResult(TypedDict):
    id: str
    rows: int
    moved_bytes: int
    bytes: int
    time_ns: int
    repaired: NotRequired[Sequence[str]]
    """The backups whose corrupt table files were replaced."""


class VerifyBackupRequest(RepositoryRequest):
    backup: str


class VerifyBackupResult(TypedDict):
    problems: str
    """All problems in one line, or "" if the backup is intact."""


class ExpireBackupsRequest(RepositoryRequest):
    """Asks to apply the retention policy, if that is due."""

    timeline: str


class ExpireBackupsResult(TypedDict):
    """The outcome of applying the retention policy.

    Attributes:
        confirmed: False if the run was skipped, or only worked out what it would do.
        held: The reason why nothing may be deleted, or "".
        deleted: The number of deleted files.
    """

    confirmed: bool
    held: str
    deleted: int


class ListingParams(TypedDict):
    """Describes the node that asks for a listing."""

    cluster_id: bytes
    timeline: str
    """Empty if no replica runs."""
    is_serving: bool
    is_stored: bool
    """Whether the listing of a large repository is cached in that repository."""


class ListBackupsRequest(RepositoryRequest, ListingParams):
    """Asks for the document that `backup-list` prints."""


class ListBackupsResult(TypedDict):
    listing: str
    """The document as JSON."""


class CheckArchiveRequest(RepositoryRequest):
    """Asks whether the repository can restore this timeline `through` an index."""

    cluster_id: bytes
    timeline: str
    through: int
    chain: int | None
    """The checksum of the cluster's log at that index, if the leader still knows it."""


class CheckArchiveResult(TypedDict):
    windows: Sequence[WindowJson]
    """What the repository can restore, oldest first."""


class SummarizeChangesRequest(TypedDict):
    """Asks for the document of GET /admin/changes. An empty filter or bound means the default."""

    table: str
    writer: NotRequired[str]
    field: NotRequired[str]
    since: str
    until: str
    location: str
    key_file: str
    running: str
    """The timeline that "latest" means, or "" if no replica runs."""
    scratch: str
    """A directory for temporary files."""
    progress: NotRequired[str]
    """A file in which the job reports its progress."""


class SummarizeChangesResult(TypedDict):
    summary: bytes
    """The document as JSON in UTF-8."""
