"""Retires a timeline that a second cluster wrote into the repository, such as a staging copy.

The marker is the file `wal/<timeline>.retired`, so it reaches every reader of the log, and every copy. A
retired timeline is restored only if `--timeline` names it. It no longer makes a target ambiguous or suspends
retention, and its backups and log expire by age. Retiring deletes nothing and can be undone.
"""

from __future__ import annotations

import contextlib

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import Catalog
from neumann.backup.files.header_cache import open_log, with_histories
from neumann.backup.files.repository import RepositoryFiles
from neumann.errors import Corrupt, RefusedByState, WrongHistory
from neumann.format import manifest as manifest_format
from neumann.format import names
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.format.times import time_text
from neumann.remedy import admin_command


def retire(repository: RepositoryFiles, wanted: str, now_ns: int, running: str = "") -> Timeline:
    """Retire the timeline with this id or prefix. Refuses the `running` one, and the last one left."""
    catalog = _catalog(repository)
    timeline = timelines.find_timeline(catalog.histories, wanted).timeline
    if str(timeline) == running:
        raise RefusedByState(
            f"the running cluster is on timeline {timeline}", remedy="retire the other one, or stop it first"
        )
    if not catalog.histories.keys() - catalog.retired - {timeline}:
        raise RefusedByState(f"{timeline} is the only timeline in {repository.location} that is not retired")
    if timeline not in catalog.retired:
        repository.write(_marker(timeline), f"retired at {time_text(now_ns, 0)}\n".encode())
    return timeline


def reinstate(repository: RepositoryFiles, wanted: str) -> Timeline:
    """Undo `retire`."""
    timeline = timelines.find_timeline(_catalog(repository).histories, wanted).timeline
    repository.remove(_marker(timeline))
    return timeline


def open_timelines(repository: RepositoryFiles) -> Catalog:
    """The log of the repository, and the timeline of its highest backup."""
    catalog = open_log(repository)
    for history in _highest_history(repository):
        catalog.add_history(history)
    return catalog


def retired_error(repository: RepositoryFiles, timeline: Timeline) -> WrongHistory:
    """The error for a cluster that runs on a retired timeline."""
    undo = admin_command("timeline-retire", "--repo", repository.location, "--undo", timeline)
    return WrongHistory(
        f"timeline {timeline} is retired in {repository.location}",
        remedy=f"give this cluster its own repository, or undo that: {undo}",
    )


def _highest_history(repository: RepositoryFiles) -> list[History]:
    """The history of the backup with the highest index, if it is readable. A restored cluster continues above
    all indexes in the repository, so this finds one that stores backups there but no log."""
    ids = filter(None, map(names.parse_snapshot, repository.files.list(repository.snapshots)))
    for highest in sorted(ids, reverse=True):
        path = f"{names.SNAPSHOTS}/{names.snapshot_name(*highest)}/{names.MANIFEST}"
        with contextlib.suppress(Corrupt):  # restores skip it too
            if (data := repository.read(path)) is not None:
                return [manifest_format.decode(data, path).history]
    return []


def _catalog(repository: RepositoryFiles) -> Catalog:
    return with_histories(open_log(repository), repository.backups(with_records=False))


def _marker(timeline: Timeline) -> str:
    return f"{names.WAL}/{names.retired_name(timeline)}"
