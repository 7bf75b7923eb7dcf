"""Compares an archive with the cluster that wrote it: could a new machine restore from the archive alone?

An archive cannot show on its own that its newest files are missing, or that a copy of the cluster wrote them.
So a caller first gets the cluster's own account, an `Archived`, from the status of a running node or from the
disk of a stopped one. `recoverable` checks the archive against it, with the same functions as a restore.
`compare_restored` checks the rows of a finished restore.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.compressed import compressed_error, compressed_files
from neumann.backup.archive.ownership import require_own
from neumann.backup.archive.running import NOT_RUNNING, Running
from neumann.backup.archive.sources import SourceDirectories
from neumann.backup.restorable.path import Window, empty_snapshots, snapshots_in
from neumann.backup.restorable.windows import listed_windows
from neumann.env.interfaces import Disk, Files
from neumann.errors import ArchiveGap, NeumannError, Unavailable, WrongHistory
from neumann.format import names
from neumann.format.counts import row_count
from neumann.format.names import Paths
from neumann.format.restored import Restored
from neumann.format.status import StatusView
from neumann.remedy import admin_command
from neumann.storage.store.manifests import load_newest

if TYPE_CHECKING:
    from neumann.format.admin_replies import StatsReply


class Archived(NamedTuple):
    """What a cluster itself reports about its archived log.

    Attributes:
        through: The index up to which the log of `timeline` is archived, or 0 if nothing is.
        known: The last index of a frame in the cluster's log, and the value of the checksum chain there. Two
            logs with the same value at the same index have the same entries up to there, and so the same
            rows.
    """

    cluster_id: bytes
    timeline: str
    through: int
    known: tuple[int, int] | None = None


class ClusterView(NamedTuple):
    """What a restore or a check could learn about the cluster.

    Attributes:
        failure: Why its node did not report a status.
        is_caught_up: Whether the cluster is known to have archived every write.
        repositories: The locations that it is configured with. Any other repository may be a copy that lags
            behind.
    """

    archived: Archived | None
    running: Running = NOT_RUNNING
    failure: NeumannError | None = None
    is_caught_up: bool = False
    repositories: frozenset[str] = frozenset()

    def has_all(self, index: int) -> bool:
        """Return whether a restore up to this index is known to include every write of the cluster."""
        return self.is_caught_up and self.archived is not None and self.archived.through <= index

    @property
    def is_running(self) -> bool:
        """Whether a member has reported its status, with or without a leader."""
        return self.running != NOT_RUNNING

    @property
    def refusal(self) -> NeumannError | None:
        """A failure other than a node that is down, such as a wrong token. It must fail a check."""
        return None if isinstance(self.failure, Unavailable) else self.failure


NO_CLUSTER = ClusterView(None)


def archived_in(status: StatusView) -> Archived:
    """Return what a running node reports as archived. Raises Unavailable if it is not a member."""
    if (cluster := status.cluster) is None:
        raise Unavailable("the node is not a member of a cluster")

    through = cluster.archived_index if cluster.is_archiving else 0
    chain = status.leader.archived_chain if status.leader is not None else None
    known = (through, chain) if through and chain is not None else None
    return Archived(bytes.fromhex(cluster.cluster_id), cluster.timeline, through, known)


def cluster_in(status: StatusView) -> ClusterView:
    """Return the cluster as a running node sees it. Raises Unavailable if the node is not a member."""
    archived = archived_in(status)
    leader = status.leader
    is_archiving = status.cluster is not None and status.cluster.is_archiving
    is_caught_up = is_archiving and leader is not None and leader.lag_entries == 0

    repo = status.backup_settings.get("repo") if status.backup_settings else None
    protect = leader.protect if leader is not None else None
    return ClusterView(
        archived,
        Running(archived.timeline, status.is_serving, archived.cluster_id),
        is_caught_up=is_caught_up,
        repositories=frozenset(filter(None, (protect, repo, status.repository))),
    )


def archived_on_disk(disk: Disk, paths: Paths) -> Archived | None:
    """Return what a stopped node's newest snapshot records as archived, or None if none can be read."""
    try:
        manifest = load_newest(disk, paths.store)
    except NeumannError, OSError:
        return None
    if manifest is None:
        return None

    history, archiving = manifest.history, manifest.archiving
    has_archived = archiving.on and archiving.through > history.base.index  # not so just after a restore
    known = manifest.point.index, manifest.point.chain
    return Archived(
        history.cluster_id, str(history.timeline), archiving.through if has_archived else 0, known
    )


def recoverable(
    files: Files, source: SourceDirectories, archived: Archived, catalog: Catalog | None = None
) -> list[Window]:
    """Return the windows of the cluster's timeline that a new machine can restore, oldest first.

    Reads only the headers of the log. Raises WrongHistory for the archive of another cluster, or of a copy of
    this one, and ArchiveGap if a restore would end before `archived.through`. If compressed files may have
    the rest, it raises their `compressed_error` instead.
    """
    catalog = catalog or Catalog(files, source.wal_directory)
    snapshots, _ = snapshots_in(files, source.snapshot_directory)
    for snapshot in snapshots:
        catalog.add_history(snapshot.manifest.history)

    location = source.wal_directory or source.snapshot_directory
    check_cluster(location, catalog, archived)

    history = next((h for t, h in catalog.histories.items() if str(t) == archived.timeline), None)
    restorable: list[Window] = []
    if history is not None:
        restorable = listed_windows(
            catalog, snapshots + empty_snapshots(catalog, snapshots, block_bytes=1), history
        )

    end = (restorable[-1].timeline, restorable[-1].last_index) if restorable else ("", 0)
    _refuse_compressed_rest(catalog, archived, last_index=end[1])
    check_end(location, archived, *end)
    check_rows(location, catalog, archived)
    return restorable


def _refuse_compressed_rest(catalog: Catalog, archived: Archived, last_index: int) -> None:
    """Raise an error if some of the archived log after `last_index` is compressed. Older files may be."""
    segments = filter(None, map(names.parse_segment, compressed_files(catalog.names)))
    is_needed = any(
        str(timeline) == archived.timeline and last_index < first_index <= archived.through
        for timeline, first_index in segments
    )
    if is_needed and (error := compressed_error(catalog.directory, catalog.names)) is not None:
        raise error


def check_cluster(location: str, catalog: Catalog, archived: Archived) -> None:
    """Raise WrongHistory if the archive has files, but none of this cluster."""
    if archived.cluster_id not in (owners := catalog.cluster_ids()):
        remedy = "name the archive of this cluster, or with --admin a node of that one"
        require_own(location, owners, archived.cluster_id, remedy, is_archiving=False)


def check_rows(location: str, catalog: Catalog, archived: Archived) -> None:
    """Raise WrongHistory if the archived log leads to other rows than the cluster's log.

    This compares the checksum chains, and only if a log file ends at the index in `archived.known`.
    """
    timeline = next(
        (candidate for candidate in catalog.histories if str(candidate) == archived.timeline), None
    )
    if archived.known is None or timeline is None:
        return

    index, chain = archived.known
    if (segment := catalog.last_to_begin(timeline, index)) is not None:
        end = catalog.scan(segment, bodies=False).last
        if end.index == index and end.chain != chain:
            raise _mismatch_error(f"the log in {location} leads to other rows than the cluster's own", index)


def compare_restored(
    restored: Restored, cluster_id: str, timeline: str, status: StatusView, stats: StatsReply
) -> bool:
    """Compare a restore of this cluster and timeline with a running node. Return True if the rows match.

    Raises WrongHistory if they differ. Returns False if they cannot be compared, because the node has no
    leader, is on another timeline or has written since.
    """
    cluster, leader, index = status.cluster, status.leader, restored.reached_index
    if cluster is None or leader is None or (cluster.cluster_id, cluster.timeline) != (cluster_id, timeline):
        return False
    if leader.lag_entries or not cluster.archived_index == index <= stats["index"]:
        return False

    if stats["content_digest"] != restored.digest.hex():
        what = f"the restore gave {row_count(restored.rows)}, but not the {stats['total_entries']:,}"
        raise _mismatch_error(f"{what} of the cluster", index)
    return True


def _mismatch_error(what: str, index: int) -> WrongHistory:
    """Return the error for a state that differs from the cluster's at the same index and timeline."""
    return WrongHistory(
        f"{what} at index {index}",
        remedy="a copied data directory ran as a separate cluster and archived there: give each of the two "
        "its own archive",
    )


def check_end(location: str, archived: Archived, timeline: str, last_index: int) -> None:
    """Raise ArchiveGap if a restore that ends at `last_index` of `timeline` lacks archived entries.

    `timeline` is "" if nothing can be restored.
    """
    if not archived.through or (timeline == archived.timeline and last_index >= archived.through):
        return

    reached = f"ends at index {last_index} of timeline {timeline}" if timeline else "can't begin"
    raise ArchiveGap(
        f"a restore from {location} alone {reached}, and the cluster has archived its log up to index "
        f"{archived.through} of timeline {archived.timeline}",
        remedy="copy the missing files there; if they are lost, take a new base backup: "
        + admin_command("backup"),
    )
