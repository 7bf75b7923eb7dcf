"""Finds timelines that records or incomplete backups name, but whose history file is missing.

Records and manifests sort before table files and the log, so an interrupted copy leaves just that of the
newest run. Without this check, `latest` would silently mean the run before it.

An operator accepts the loss by retiring the timeline, or by a restore, which numbers its own timeline above
the lost one. No restore needs a record, so one that cannot be read is skipped with a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from neumann.backup.archive.catalog import Catalog
from neumann.backup.files.check_records import check_names, read_check
from neumann.backup.files.extent import EXTENT
from neumann.backup.files.probe_cache import ProbeCache, probed_timelines
from neumann.backup.files.repository import BACKUP, CHECK, LOG, Backup, Records, RepositoryFiles
from neumann.errors import AccessDenied, ArchiveGap, Corrupt, RefusedByState
from neumann.format import names
from neumann.format.history import History
from neumann.format.ids import Timeline
from neumann.remedy import admin_command, repository_options
from neumann.storage.snapshot.publish import list_published

_log = logging.getLogger("neumann.restore")


class LostTimeline(NamedTuple):
    """`source` shows that this timeline existed, and that it reached at least this index."""

    timeline: Timeline
    reached_index: int
    source: str

    def supersedes(self, catalog: Catalog, latest: History) -> bool:
        """Whether `latest` might mean this timeline if its files were there. Among equal numbers, an
        operator's choice ranks higher, as in archive/timelines.py."""
        if self.timeline in catalog.histories or self.timeline in catalog.retired:
            return False
        if self.timeline.counter == latest.timeline.counter:
            return latest.records[-1].follows_latest and self.timeline != latest.timeline
        return self.timeline.counter > latest.timeline.counter

    def __str__(self) -> str:
        return f"the files of the later timeline {self.timeline} are missing, although {self.source} names it"


def lost_timelines(repository: RepositoryFiles, catalog: Catalog, after_index: int = 0) -> list[LostTimeline]:
    """The timelines that the catalog lacks, the highest one first. Backups up to `after_index` are not read,
    because a later timeline has higher indexes."""
    traces: list[LostTimeline] = []
    for source in (
        _from_headers(catalog),
        _from_extent(repository),
        _from_probes(repository, catalog),
        _from_backups(repository, catalog, after_index),
    ):
        try:
            traces.extend(trace for trace in source if trace.timeline not in catalog.histories)
        except (AccessDenied, Corrupt, OSError, RefusedByState) as error:
            _log.warning("a record that could show a lost timeline was skipped: %s", error)
    furthest = {trace.timeline: trace for trace in sorted(traces)}
    return sorted(furthest.values(), reverse=True)


def are_all_known(catalog: Catalog, backups: Iterable[Backup], records: Mapping[str, Records]) -> bool:
    """Whether the catalog has every timeline that these backups and records name. A check that has read them
    all can then save the requests of `lost_timelines`."""
    log = records[LOG]
    timelines = {trace.timeline for trace in _from_headers(catalog)}
    timelines.update(probed_timelines([*log.good, *log.corrupt]))
    timelines.update(backup.manifest.history.timeline for backup in backups if backup.manifest is not None)
    named = {*map(str, timelines), *log.good.get(EXTENT, ())}
    named.update(
        record.get("timeline", "") for kind in (BACKUP, CHECK) for record in records[kind].good.values()
    )
    return named <= {"", *map(str, catalog.histories)}


def lost_successors(
    repository: RepositoryFiles, catalog: Catalog, latest: History, last_index: int
) -> ArchiveGap | None:
    """The error if lost timelines supersede `latest`, which is known to reach `last_index`."""
    directory = f"{repository.location}/{names.WAL}"
    lost = [
        trace
        for trace in lost_timelines(repository, catalog, last_index)
        if trace.supersedes(catalog, latest) and not _has_just_begun(repository, catalog, trace.timeline)
    ]
    if not lost:
        return None
    options = repository_options(repository.location, repository.key_file)
    retire = admin_command("timeline-retire", *options, *(trace.timeline for trace in lost))
    return ArchiveGap(
        f"{directory}: {lost[0]}",
        remedy=f"copy the missing files there; or, to continue without their writes, run: {retire}",
        detail={"lost_timeline": str(lost[0].timeline)},
    )


def _has_just_begun(repository: RepositoryFiles, catalog: Catalog, timeline: Timeline) -> bool:
    """Whether its history file has arrived since the log was listed."""
    name = names.history_name(timeline)
    return name not in catalog.names and repository.backend.exists(f"{names.WAL}/{name}")


def _from_headers(catalog: Catalog) -> Iterator[LostTimeline]:
    for scan in catalog.reader.known_scans().values():
        yield LostTimeline(scan.header.timeline, scan.last.index, "the cache of log headers")


def _from_extent(repository: RepositoryFiles) -> Iterator[LostTimeline]:
    for _, last in repository.read_record(LOG, EXTENT).values():
        if (segment := names.parse_segment(last)) is not None:
            yield LostTimeline(*segment, "the record of the log's extent")


def _from_probes(repository: RepositoryFiles, catalog: Catalog) -> Iterator[LostTimeline]:
    for timeline in probed_timelines(repository.record_names(LOG)):
        if timeline not in catalog.histories:
            ends = ProbeCache.read(repository, timeline).ends.values()
            index = max((end.point.index for end in ends if end.point is not None), default=0)
            yield LostTimeline(timeline, index, "the leader's record")


def _from_backups(repository: RepositoryFiles, catalog: Catalog, after_index: int) -> Iterator[LostTimeline]:
    """The manifest of a backup names its timeline, and so do its record and its checks."""
    listed = set(repository.files.list(repository.snapshots))
    checks = {backup: name for name, backup in check_names(repository)}
    later = {
        backup: point[0]
        for backup in sorted({*listed, *repository.record_names(BACKUP), *checks})
        if (point := names.parse_snapshot(backup)) is not None and point[0] > after_index
    }
    if not later:
        return
    published = list_published(repository.files, repository.snapshots, sorted(listed & later.keys()))
    histories = {backup.id: backup.manifest.history for backup in published if backup.manifest is not None}
    restorable = {str(histories[backup.id].timeline) for backup in published if backup.complete}
    own_clusters = {history.cluster_id.hex() for history in catalog.histories.values()}
    for backup_id, index in later.items():
        if (history := histories.get(backup_id)) is not None:
            timeline, cluster = str(history.timeline), history.cluster_id.hex()
        else:
            record = repository.read_cache(BACKUP, backup_id)
            timeline, cluster = record.get("timeline", ""), record.get("cluster_id", "")
        if not timeline and backup_id in checks and (check := read_check(repository, checks[backup_id])):
            timeline = check.timeline
        if timeline and timeline not in restorable and (not cluster or cluster in own_clusters):
            yield LostTimeline(Timeline.parse(timeline), index, f"what is left of backup {backup_id}")
