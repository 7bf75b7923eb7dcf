"""Checks that a cluster may store a backup in a repository, before anything is written there."""

from __future__ import annotations

from collections.abc import Callable
from shlex import quote

from neumann.backup.extent import had_log
from neumann.backup.repository import RepositoryFiles
from neumann.errors import RefusedByState, WrongHistory
from neumann.format import history as history_format
from neumann.format import names
from neumann.format.ids import LogPoint, Timeline
from neumann.format.manifest import Manifest
from neumann.recovery.catalog import Catalog
from neumann.recovery.contradiction import contradiction


def lost_history(location: str, timeline: Timeline) -> RefusedByState:
    """The error for a directory that has lost the history file of the cluster's timeline."""
    return RefusedByState(
        f"{location} has lost {names.WAL}/{names.history_name(timeline)}: its volume may not be mounted",
        remedy=f"mount it, or start again there: neumann-admin backup-create --init --repo {quote(location)}",
    )


def check_history(repository: RepositoryFiles, catalog: Catalog, manifest: Manifest, protect: str) -> None:
    """Refuse a directory that should have the timeline's history file and does not. Writing to an empty mount
    point would fill the wrong disk and hide the loss. `protect` is the cluster's `[backup] protect`."""
    history, archiving = manifest.history, manifest.archiving
    path = f"{repository.location}/{names.WAL}/{names.history_name(history.timeline)}"
    if repository.is_store or repository.files.exists(path):
        return
    has_archived = archiving.on and (archiving.through > history.base.index or not catalog.histories)
    if (
        (protect == repository.location and has_archived)
        or catalog.segments(history.timeline)
        or had_log(repository, history.timeline)
    ):
        raise lost_history(repository.location, history.timeline)


def write_history(repository: RepositoryFiles, manifest: Manifest) -> None:
    """Let archiving resume in a repository that has lost its history file."""
    name, data = names.history_name(manifest.history.timeline), history_format.encode(manifest.history)
    repository.write(f"{names.WAL}/{name}", data)


def check_prefix(
    catalog: Catalog, manifest: Manifest, has_log_point: Callable[[LogPoint], bool | None]
) -> None:
    """Raise WrongHistory unless the repository's log on this timeline is a prefix of the cluster's own.

    A log point has a checksum of all entries up to it, so comparing the last one is enough. If the cluster
    has dropped that part of its log, only the backup itself can be compared.
    """
    timeline = manifest.history.timeline
    ends = [catalog.scan(last, bodies=False).last for last in catalog.segments(timeline)[-1:]]
    if contradiction(catalog, manifest) or any(has_log_point(end) is False for end in ends):
        raise WrongHistory(
            f"no backup was stored: the log of timeline {timeline} in {catalog.directory} differs from this "
            "cluster's log, so two copies of one cluster use that repository",
            remedy="give each copy its own repository; create copies with wal-replay --as-new-cluster",
        )
