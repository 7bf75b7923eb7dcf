"""Tells a running cluster what a restore of `latest` would do with its timeline."""

from __future__ import annotations

from typing import NamedTuple

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import Catalog
from neumann.backup.files import retire
from neumann.backup.files.header_cache import with_histories
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.path import latest_history
from neumann.errors import ArchiveGap, Corrupt, WrongHistory
from neumann.format import names
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.format.status import Problem
from neumann.remedy import repository_options


class Standing(NamedTuple):
    """How a timeline stands in its repository.

    problem      why `latest` does not mean this timeline; None if it does
    has_writes   `latest` has all its archived writes. A successor has them until this timeline writes again
    rivals       the timelines of other instances that compete with it
    """

    problem: Problem | None = None
    has_writes: bool = True
    rivals: tuple[Timeline, ...] = ()


def standing_of(repository: RepositoryFiles, timeline: Timeline) -> Standing:
    """Decide as a restore would. The timeline's history file is in the repository."""
    catalog = retire.open_timelines(repository)
    if not catalog.histories.keys() >= {timeline, *catalog.timelines}:
        with_histories(catalog, repository.backups(with_records=False))
    if timeline in catalog.retired:
        return Standing(_problem(retire.retired_error(repository, timeline)), has_writes=False)
    latest: History | None = None
    cause = f"the history of timeline {timeline} is missing"
    try:
        latest = latest_history(catalog)
    except (ArchiveGap, Corrupt, WrongHistory) as error:
        cause = error.message
    if latest is not None and latest.timeline == timeline:
        return Standing()
    if others := timelines.competitors(catalog, timeline):
        own = catalog.histories[timeline]
        return Standing(
            _conflict_problem(repository, catalog, timeline, others),
            has_writes=latest is not None and timelines.has_all_writes(catalog, latest, own),
            rivals=tuple(one for one in others if not _is_harmless(catalog, own, catalog.histories[one])),
        )
    if timelines.ended_ns(catalog, timeline) is not None:
        fenced = Problem("timeline", f"timeline {timeline} was fenced", "neumann-admin rejoin")
        return Standing(fenced, has_writes=False)
    where = f"{repository.location}/{names.WAL}"
    remedy = f"put that timeline's history file back, or move all its files out of {where}"
    return Standing(Problem("timeline", f"`latest` would be refused: {cause}", remedy), has_writes=False)


def _conflict_problem(
    repository: RepositoryFiles, catalog: Catalog, timeline: Timeline, others: list[Timeline]
) -> Problem:
    cause = (
        f"`latest` in {repository.location} does not mean this cluster's timeline {timeline}: another "
        f"cluster has written timeline {' and '.join(map(str, others))} there"
    )
    conflict = timelines.conflict_with(catalog, cause, timeline, others)
    remedy = conflict.remedy(repository_options(repository.location, repository.key_file))
    return Problem("timeline", cause, f"stop that cluster or give it its own repository; {remedy}")


def _is_harmless(catalog: Catalog, own: History, other: History) -> bool:
    """Whether `other` is a sibling without writes, such as a run that was killed at its start."""
    return not other.descends_from(own) and timelines.has_all_writes(catalog, own, other)


def _problem(error: WrongHistory) -> Problem:
    return Problem("timeline", error.message, error.remedy)
