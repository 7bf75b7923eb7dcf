"""Recognizes the timelines of readers, which do not make a data directory outdated.

A *reader* is an instance that restored `latest`, took no write, and closed. Its timeline is then `latest`,
although it has the rows of its parent. So the parent's directory retires it before it continues.

An instance that was killed is no reader, because it may have writes that it has not uploaded.
"""

from collections.abc import Sequence

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.contradiction import leads_to
from neumann.backup.archive.writes import EntrySpan, Writes, last_index, writes_in
from neumann.backup.files import retire
from neumann.backup.files.probe_cache import ProbeCache
from neumann.backup.files.repository import RepositoryFiles
from neumann.format.history import History
from neumann.format.ids import Timeline

_REASON = "because it was only read"


def readers_since(
    repository: RepositoryFiles, archive: Catalog, history: History, local_log: Catalog
) -> list[Timeline]:
    """Return the timelines that keep `latest` from meaning a directory, if all are readers', and else [].

    The directory has this `history`, and this `local_log`.
    """
    end = last_index(local_log, history.timeline)
    if history.timeline in archive.retired or last_index(archive, history.timeline) > end:
        return []

    def is_reader(timeline: Timeline) -> bool:
        other = archive.histories[timeline]
        if not timelines.has_all_writes(archive, history, other):
            return False
        if any(fork.parent == history.timeline and not leads_to(local_log, fork) for fork in other.records):
            return False  # It has restored a later state, or that of a copy, even if their log has expired.

        # A run after the recorded close has logged its election, and so has moved the end of the log.
        closed = closed_index(repository, timeline)
        is_closed = 0 < closed == last_index(archive, timeline)
        return is_closed and writes_in(archive, EntrySpan(timeline, other.base.index, closed)) is Writes.NONE

    later = timelines.competitors(archive, history.timeline)
    return later if all(map(is_reader, reversed(later))) else []


def closed_index(repository: RepositoryFiles, timeline: Timeline) -> int:
    """Return the index at which the timeline's instance has last recorded its close, or 0."""
    return ProbeCache.read(repository, timeline).closed_index


def retire_readers(repository: RepositoryFiles, readers: Sequence[Timeline], now_ns: int) -> None:
    """Retire these timelines, and record that no operator has decided that. Only the holder calls this."""
    retire.retire(repository, list(map(str, readers)), now_ns, reason=_REASON, asks_holder=False)


def is_retired_as_reader(repository: RepositoryFiles, timeline: Timeline) -> bool:
    """Return whether `retire_readers` has retired the timeline. Nobody has then discarded any later write."""
    return retire.has_reason(repository, timeline, _REASON)
