"""Plans the way to a recovery target: the snapshot, the log, and notes for the operator. Changes nothing.

That is enough to read the past. A restore also needs a destination (`destination.py`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple, Self

from neumann.backends.prefetch import Prefetcher
from neumann.backends.router import parallel_reads
from neumann.backup.archive import backups_only, claim, sources, timelines
from neumann.backup.archive.catalog import Catalog, describe_lost_log
from neumann.backup.archive.reader import KnownSegment
from neumann.backup.archive.targets import Target, TargetKind
from neumann.backup.archive.writes import Span, Writes, writes_in
from neumann.backup.restore import lost_end, newest_backup
from neumann.backup.restore.base_tables import check_tables, find_tables
from neumann.backup.restore.bases import has_nearer_base, unlikely_backups
from neumann.backup.restore.clock_errors import refuse_unreliable_time
from neumann.backup.restore.path import RecoveryPath, Snapshot, empty_snapshots, find_path, snapshots_in
from neumann.env.interfaces import Env, Files
from neumann.errors import (
    ArchiveGap,
    BadInput,
    BeyondArchive,
    ColdObject,
    Corrupt,
    NeumannError,
    NotFound,
    Unavailable,
    WrongHistory,
)
from neumann.format.names import SNAPSHOTS, WAL, Paths
from neumann.format.times import time_text
from neumann.storage.store.manifests import load_newest

BaseCheck = Callable[[Files, Snapshot], None]
"""Examines the table files of a snapshot before a plan begins with it, and raises Corrupt to reject it."""


@dataclass(frozen=True, slots=True)
class Request:
    """A recovery target, and where to look for it. A location is an absolute directory, `host:path`,
    `s3://...`, or "" for none."""

    target: Target
    repo: str = ""
    wal_dir: str = ""
    snapshot_dir: str = ""
    include_tail: str = ""
    data_dir: str = ""
    """A data directory whose snapshots may also serve as the base."""
    without: str = ""
    """The id of a snapshot that must not serve as the base."""
    timeline: str = ""
    running: str = ""
    """The timeline of a running cluster, as it reports it."""
    block_bytes: int = 32 * 1024
    """The block size of table files, if the log is replayed from its first entry."""
    jobs: int = 0
    """The number of files that are fetched at the same time; 0 leaves that to the backend."""
    is_automatic: bool = False
    """Whether `restore_if_missing` asks for `latest`, and not an operator."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The way to a target. `notes` tell the operator what is left out, and why.

    Leaving a `with` block stops the threads that fetch files. They start again if the plan reads more.
    """

    request: Request
    catalog: Catalog
    path: RecoveryPath
    notes: tuple[str, ...]
    finder: PathFinder
    corrupt: Mapping[str, str]
    """The directories of the snapshots that have turned out to be corrupt, each with its error."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.finder.close()


class PathFinder:
    """Makes plans from the locations of `request`. `known` is cached metadata of the archive's segments.
    Without a `check`, no table file is looked at. `recorded` reads the evidence of a lost end of the log."""

    def __init__(
        self,
        env: Env,
        request: Request,
        check: BaseCheck | None = None,
        known: Mapping[str, KnownSegment] | None = None,
        recorded: lost_end.RecordedEvidence | None = None,
    ) -> None:
        self._env = env
        self._check = check
        self._recorded = recorded
        self._known = known or {}
        jobs = request.jobs or parallel_reads(env.backends, request.repo or request.wal_dir)
        self._prefetcher = Prefetcher(env.backends, jobs)

    def plan(
        self, request: Request, catalog: Catalog | None = None, corrupt: Mapping[str, str] | None = None
    ) -> Plan:
        """Raises what `find_path` raises, and NotFound for a missing location. The `catalog` of an earlier
        plan has the log that it has downloaded. `corrupt` is as in `Plan`."""
        plan, backups = self._plan(request, catalog, corrupt or {})
        if request.target.kind is not TargetKind.LATEST:
            return plan
        evidence = lost_end.evidence_beyond(plan.catalog, plan.path, backups, self._recorded)
        if evidence is None:
            return plan
        # A running cluster may have written the evidence after the log was listed.
        again, _ = self._plan(request, None, plan.corrupt)
        if again.path.cut.index < evidence.reached_index:
            raise lost_end.refusal(again.catalog, again.path, evidence)
        return again

    def _plan(
        self, request: Request, catalog: Catalog | None, corrupt: Mapping[str, str]
    ) -> tuple[Plan, str]:
        """The plan, and the directory of the backups."""
        files = self._env.backends
        first_start = claim.unused_history(files, request.repo) if request.is_automatic else None
        source = _source(files, request, may_be_empty=first_start is not None)
        tail = sources.tail(files, request.include_tail)
        catalog = catalog or Catalog(
            files, source.wal_directory, tail, self._prefetcher, self._known, for_replay=True
        )
        if first_start is not None:
            catalog.add_history(first_start)
        backups, check = source.snapshot_directory, partial(self._check_base, corrupt)
        path, notes, has_snapshots = _choose_path(self._env, request, catalog, backups, check)
        if request.target.kind is TargetKind.TIME:
            refuse_unreliable_time(catalog, path)
        if _means_newest_backup(request, catalog):
            is_named = bool(request.timeline or request.running)
            newest_backup.require_newest(catalog, backups, path, is_timeline_named=is_named)
            notes.append(newest_backup.describe(path))
        elif catalog.is_empty and first_start is None:
            notes += _notes_on_missing_log(source.wal_directory or f"{request.repo}/wal", path, has_snapshots)
        notes += [f"not used: {error.message}" for error in path.rejected]
        notes += catalog.unused_tail + _notes_on_tail(catalog, path) + _notes_on_restores(catalog, path)
        if path.note:
            notes.append(path.note)
        if request.running and not request.timeline:
            notes += _notes_on_running(catalog, path)
        notes += [str(problem.error) for problem in catalog.problems]
        return Plan(request, catalog, path, tuple(notes), self, corrupt), backups

    def close(self) -> None:
        """Stop the threads that fetch files."""
        self._prefetcher.close()

    def _check_base(self, corrupt: Mapping[str, str], files: Files, snapshot: Snapshot) -> None:
        if snapshot.directory in corrupt:
            raise Corrupt(corrupt[snapshot.directory])
        if self._check is not None:
            self._check(files, snapshot)


def locate_base(files: Files, snapshot: Snapshot) -> None:
    """The `BaseCheck` for table files that are verified later, while they are copied."""
    find_tables(files, snapshot.directory, snapshot.manifest.tables)


def verify_base(files: Files, snapshot: Snapshot) -> None:
    """The `BaseCheck` that reads every byte."""
    check_tables(files, snapshot.directory, snapshot.manifest)


def plan_without_base(plan: Plan, error: Corrupt) -> Plan:
    """Plan again, because the snapshot of `plan` is corrupt. Corrupt if no other one leads to the target."""
    corrupt = {**plan.corrupt, plan.path.snapshot.directory: str(error)}
    again = plan.finder.plan(plan.request, plan.catalog, corrupt)
    if again.path.cut.history != plan.path.cut.history:
        raise Unavailable("the archive's timelines changed during the restore", remedy="run it again")
    return again


def check_repository_alone(plan: Plan) -> None:
    """If the plan begins with a snapshot of the data directory, check that another machine can reach the same
    target from the repository alone. The error is that machine's."""
    request, directory = plan.request, plan.path.snapshot.directory
    if not (request.repo and request.data_dir and directory.startswith(f"{request.data_dir}/")):
        return
    try:
        alone = plan.finder.plan(replace(request, data_dir=""))
        if alone.path.origin != plan.path.origin:
            timeline, index = alone.path.origin
            raise ArchiveGap(f"it ends at index {index} of timeline {timeline}")
    except NeumannError as error:
        error.message = f"{request.repo} alone is not enough for another machine: {error.message}"
        here = f"here the restore can start from {directory}: the same command without --dry-run"
        error.remedy = "; ".join(filter(None, [error.remedy, here]))
        raise


def _means_newest_backup(request: Request, catalog: Catalog) -> bool:
    return request.target.kind is TargetKind.LATEST and not catalog.tail and backups_only.is_on(catalog.names)


class _Choice(NamedTuple):
    """A path, notes on the snapshots that it leaves out, and whether the source has a usable one."""

    path: RecoveryPath
    notes: list[str]
    has_snapshots: bool


def _choose_path(env: Env, request: Request, catalog: Catalog, directory: str, check: BaseCheck) -> _Choice:
    """Try the few backups that the target probably needs, and then all of them."""
    listed = env.backends.list(directory) if directory else []
    if skipped := unlikely_backups(catalog, listed, request.target):
        known = set(catalog.histories)
        # The second attempt repeats a refusal, and knows everything that can be restored instead.
        with contextlib.suppress(ArchiveGap, BadInput, BeyondArchive, ColdObject, Corrupt, WrongHistory):
            likely = [name for name in listed if name not in skipped]
            choice = _path_from(env, request, catalog, directory, likely, check)
            is_as_guessed = choice.has_snapshots and catalog.histories.keys() == known
            if is_as_guessed and not has_nearer_base(skipped, choice.path):
                return choice
    return _path_from(env, request, catalog, directory, listed, check)


def _path_from(
    env: Env, request: Request, catalog: Catalog, directory: str, listed: list[str], check: BaseCheck
) -> _Choice:
    """The path from one of the listed backups, or from a snapshot in the data directory."""
    files = env.backends
    notes: list[str] = []
    snapshots, unused = snapshots_in(files, directory, listed)
    notes += unused
    has_snapshots = bool(snapshots)
    clusters = catalog.cluster_ids() | {snapshot.manifest.history.cluster_id for snapshot in snapshots}
    if request.data_dir and not _means_newest_backup(request, catalog):
        snapshots += _local_snapshots(env, Paths(request.data_dir), clusters, notes)
    for snapshot in snapshots:
        catalog.add_history(snapshot.manifest.history)
    snapshots = [one for one in snapshots if one.manifest.snapshot_id != request.without]
    if request.timeline:
        snapshots = _select_cluster(catalog, snapshots, request.timeline, notes)
    path = _find_intact_path(files, catalog, snapshots, request, notes, unused, check)
    return _Choice(path, notes, has_snapshots)


def _source(files: Files, request: Request, *, may_be_empty: bool) -> sources.Source:
    if may_be_empty:
        return sources.Source(f"{request.repo}/{WAL}", f"{request.repo}/{SNAPSHOTS}")
    return sources.source(
        files, repo=request.repo, wal_dir=request.wal_dir, snapshot_dir=request.snapshot_dir
    )


def _find_intact_path(
    files: Files,
    catalog: Catalog,
    snapshots: list[Snapshot],
    request: Request,
    notes: list[str],
    unused: Sequence[str],
    check: BaseCheck,
) -> RecoveryPath:
    """The path from the newest snapshot without any corruption.

    If the target can't be reached without a corrupt snapshot, Corrupt names the first one. `unused` has a
    note for each incomplete snapshot, and explains a gap.
    """
    corruption: Corrupt | None = None
    while True:
        bases = snapshots + empty_snapshots(catalog, snapshots, request.block_bytes)
        try:
            path = find_path(catalog, bases, request.target, request.timeline, request.running)
        except NeumannError as refusal:
            if corruption is None:
                if isinstance(refusal, ArchiveGap | BeyondArchive):
                    refusal.remedy = "; ".join(filter(None, [refusal.remedy, *unused]))
                raise
            corruption.remedy = f"copy it again; without it: {refusal}"
            raise corruption from refusal
        snapshot = path.snapshot
        try:
            if snapshot.directory:
                check(files, snapshot)
            return path
        except (Corrupt, FileNotFoundError) as error:
            notes.append(f"snapshot {snapshot.manifest.snapshot_id} is corrupt and not used: {error}")
            corruption = corruption or Corrupt(f"{snapshot.kind} {snapshot.directory} is corrupt: {error}")
            snapshots = [one for one in snapshots if one != snapshot._replace(position=(0, 0))]


def _select_cluster(
    catalog: Catalog, snapshots: list[Snapshot], timeline: str, notes: list[str]
) -> list[Snapshot]:
    """A timeline names its cluster. Leave out files of other clusters in the same archive."""
    cluster_id = timelines.find_timeline(catalog.histories, timeline).cluster_id
    others = sorted(catalog.cluster_ids() - {cluster_id})
    if others:
        every = " and ".join(other.hex() for other in others)
        notes.append(f"there are files of {every} too: not used, --timeline {timeline} is of another cluster")
        catalog.keep_only(cluster_id)
    return [snapshot for snapshot in snapshots if snapshot.manifest.history.cluster_id == cluster_id]


def _local_snapshots(env: Env, paths: Paths, clusters: set[bytes], notes: list[str]) -> list[Snapshot]:
    """The snapshots in the data directory that are of the archive's cluster, published or in store/."""
    snapshots, unused = snapshots_in(env.disk, paths.snapshots)
    notes += unused
    try:
        stored = load_newest(env.disk, paths.store)
    except NeumannError as error:
        notes.append(f"{paths.store} is not used: {error}")
        stored = None
    if stored is not None:
        snapshots.append(Snapshot(stored, paths.store, "store"))
    own = [
        snapshot for snapshot in snapshots if not clusters or snapshot.manifest.history.cluster_id in clusters
    ]
    if len(own) < len(snapshots):
        notes.append(
            f"{len(snapshots) - len(own)} snapshots in {paths.root} are of another cluster: not used"
        )
    return own


def _notes_on_missing_log(directory: str, path: RecoveryPath, has_snapshots: bool) -> list[str]:
    """For a source without a log, if the cluster archived its log or the source has no snapshots either.
    `latest` means the end of that log: NotFound, unless a node's own log supplies entries."""
    manifest, is_nothing = path.snapshot.manifest, not path.snapshot.directory
    if path.target.kind is not TargetKind.LATEST:
        return []
    if has_snapshots and not (manifest.archiving.on or is_nothing):
        return []
    what = describe_lost_log(directory, manifest.snapshot_id if manifest.archiving.on else "")
    if path.parts:
        return [f"{what}: what is in no node's own log is not restored"]
    alone = "" if is_nothing else f" --until-index {path.cut.index} takes the snapshot alone"
    raise NotFound(
        what,
        remedy=f"is it mounted, and was it copied?{alone}",
        detail={"snapshot_index": path.cut.index},
    )


def _notes_on_tail(catalog: Catalog, path: RecoveryPath) -> list[str]:
    """Only committed entries are archived (R6). Those in a node's own log may not be committed."""
    tail = [part for part in path.parts if catalog.reader.is_tail(part.segment)]
    if not tail:
        return []
    first, last = tail[0].after_index + 1, tail[-1].through_index
    return [f"entries {first}..{last} are from {catalog.tail}: they may never have been committed"]


def _notes_on_restores(catalog: Catalog, path: RecoveryPath) -> list[str]:
    """What earlier restores have undone: what of it this one leaves out, and what it brings back."""
    cut, own = path.cut, path.cut.history.timeline
    notes = []
    if path.target.kind is TargetKind.LATEST and path.origin[0] != own:
        notes.append(f"nothing was written on timeline {own}")
    for parent, child in pairwise(cut.history.records):
        if writes_in(catalog, Span(parent.timeline, child.fork_index), counts_expiry=True) is Writes.SOME:
            notes.append(
                f"what was written on timeline {parent.timeline} after index {child.fork_index} was left by "
                f"the restore of {time_text(child.time_ns, 3)}: --timeline {parent.timeline} has it"
            )
    for history in catalog.histories.values():
        child = history.records[-1]
        is_before = child.parent == own and cut.time_ns <= child.time_ns
        undone = Span(own, child.fork_index, cut.index)
        if is_before and writes_in(catalog, undone, counts_expiry=True) is Writes.SOME:
            notes.append(
                f"this is the state that the restore of {time_text(child.time_ns, 3)} left: it had undone "
                f"what was written after index {child.fork_index}"
            )
    return notes


def _notes_on_running(catalog: Catalog, path: RecoveryPath) -> list[str]:
    """The target may mean another timeline, or none, when the cluster is stopped for the restore."""
    timeline = path.stretches[-1].timeline
    with contextlib.suppress(WrongHistory):
        if timelines.lineage_of(catalog, path.target).timeline == timeline:
            return []
    return [
        f"the running cluster is on timeline {timeline}; when it is stopped for the restore, add --timeline "
        f"{timeline}"
    ]
