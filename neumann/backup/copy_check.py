"""Checks whether `latest` can be restored from a copy. A complete copy also has the gaps of its source."""

from __future__ import annotations

from collections.abc import Callable, Collection

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import describe_lost_log
from neumann.backup.copy_selection import Site
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.losses import intact_bases
from neumann.backup.restore.path import latest_history, latest_refusal, newest_uncontradicted, on_lineage
from neumann.errors import ArchiveGap, BeyondArchive, ColdObject, NeumannError, NotFound, WrongHistory
from neumann.remedy import admin_command, repository_options


def latest_warning(
    source: RepositoryFiles,
    target: RepositoryFiles,
    read_target: Callable[[], Site],
    corrupt_backups: Collection[str],
) -> str:
    """A warning, or "" if `latest` can be restored from the target. A check that cannot be completed is a
    warning too, and not an error, because the files have been copied."""
    try:
        refusal = _refusal(read_target(), corrupt_backups)
    except (NeumannError, OSError) as error:
        return f"cannot check whether `latest` can be restored from {target.location}: {error}"
    if refusal is None:
        return ""
    return (
        f"`latest` cannot be restored from {target.location}: {refusal.message}; {_remedy(source, refusal)}"
    )


def _refusal(target: Site, corrupt_backups: Collection[str]) -> NeumannError | None:
    catalog = target.catalog
    try:
        history = latest_history(catalog)
    except (ArchiveGap, BeyondArchive, WrongHistory) as refusal:
        return refusal
    bases = on_lineage(intact_bases(catalog, target.backups, corrupt_backups), timelines.stretches(history))
    newest, _ = newest_uncontradicted(catalog, bases)
    if newest is not None and catalog.is_empty:
        if not newest.directory:  # This base is the cluster's empty initial state, and not a backup.
            return BeyondArchive("it has neither a log nor a usable backup")
        if newest.manifest.archiving.on:
            return NotFound(describe_lost_log(catalog.directory, newest.manifest.snapshot_id))
    # With older backups, a refusal would read all of their log, to list what they can restore.
    return latest_refusal(catalog, bases if newest is None else [newest], history)


def _remedy(source: RepositoryFiles, refusal: NeumannError) -> str:
    options = repository_options(source.location, source.key_file)
    if isinstance(refusal, ArchiveGap | BeyondArchive):
        return f"take a backup with {admin_command('backup', *options)}; then copy again"
    if isinstance(refusal, NotFound):
        return (
            "check that the source's wal/ is mounted, and that the log arrives there; "
            "if the log is kept elsewhere, copy to an empty location with --backups-only"
        )
    if isinstance(refusal, ColdObject):
        return refusal.remedy
    return f"run {admin_command('verify', *options)}; if that finds no problem, verify the copy too"
