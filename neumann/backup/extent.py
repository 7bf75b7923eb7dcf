"""Remembers which log files a repository had, so that a later check finds those that are missing.

A gap between two files shows by itself. A file that is gone from the beginning or the end of a log does not.
So there is one record with the first and the last segment of each timeline. Whoever has just added or deleted
log on purpose, or has found all of it good, writes it again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from neumann.backup.repository import LOG, RepositoryFiles
from neumann.errors import ArchiveGap
from neumann.format import names
from neumann.format.ids import Timeline

EXTENT = "extent"
_REMEDY = "copy it there again from a node or another copy; `wal-list` says what can be restored without it"


def note_log(repository: RepositoryFiles) -> None:
    """Remember the log that is there now."""
    repository.write_record(LOG, EXTENT, _extents(repository))


def had_log(repository: RepositoryFiles, timeline: Timeline) -> bool:
    """Whether the repository is known to have had log of this timeline."""
    return str(timeline) in repository.read_cache(LOG, EXTENT)


def forget_log(repository: RepositoryFiles, going: Collection[str]) -> None:
    """These segments are about to be deleted on purpose, and a check must not miss them. One that was gone
    before is still missing."""
    known: dict[str, list[str]] = repository.read_cache(LOG, EXTENT)
    left, ends = _extents(repository, going), {}
    for timeline, (first, last) in known.items():
        if timeline in left:
            new_first, new_last = left[timeline]
            ends[timeline] = [new_first if first in going else first, new_last if last in going else last]
        elif first not in going:
            ends[timeline] = [first, last]
    if ends != known:
        repository.write_record(LOG, EXTENT, ends)


def missing_log(repository: RepositoryFiles, listed: Iterable[str]) -> Iterator[ArchiveGap]:
    """An error for each beginning or end of a log that has gone since `note_log`."""
    now = _ends(listed)
    for timeline, (first, last) in repository.read_cache(LOG, EXTENT).items():
        there = now.get(timeline)
        where, end = f"{repository.location}/{names.WAL}", dict[str, object](end_of=timeline)
        if there is None:
            yield ArchiveGap(f"{where}: the log of timeline {timeline} is gone", remedy=_REMEDY, detail=end)
            continue
        if there[0] > first:
            yield ArchiveGap(f"{where}: {timeline} began with {first}, and that file is gone", remedy=_REMEDY)
        if there[1] < last:
            yield ArchiveGap(
                f"{where}: {timeline} had {last}, and that file is gone", remedy=_REMEDY, detail=end
            )


def _extents(repository: RepositoryFiles, without: Collection[str] = ()) -> dict[str, list[str]]:
    listed = repository.files.list(f"{repository.location}/{names.WAL}")
    return _ends(name for name in listed if name not in without)


def _ends(listed: Iterable[str]) -> dict[str, list[str]]:
    """The names of the first and the last segment of each timeline, from a sorted listing."""
    found: dict[str, list[str]] = {}
    for name in listed:
        if (parsed := names.parse_segment(name)) is not None:
            timeline = str(parsed[0])
            found[timeline] = [found.get(timeline, [name])[0], name]
    return found
