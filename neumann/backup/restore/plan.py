"""Plans a restore: the snapshot, the log, notes for the operator, and the disk space needed. Changes nothing.

A dry run reads every byte that the restore will use. The plan of a real restore leaves the table files to
`execute.py`, which verifies them while it copies them, and plans again if one is corrupt.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, pairwise
from typing import Any, NamedTuple, Self

from neumann.backends.location import resolve
from neumann.backends.prefetch import Prefetcher
from neumann.backends.router import parallel_reads
from neumann.backup.archive import backups_only, claim, sources, timelines
from neumann.backup.archive.catalog import Catalog, KnownSegment, describe_lost_log
from neumann.backup.archive.targets import Target, TargetKind
from neumann.backup.archive.writes import Span, Writes, writes_in
from neumann.backup.restore import newest_backup, swap
from neumann.backup.restore.adopt import seen_on_disk
from neumann.backup.restore.bases import has_nearer_base, unlikely_backups
from neumann.backup.restore.clock_errors import refuse_unreliable_time
from neumann.backup.restore.path import RecoveryPath, Snapshot, empty_snapshots, find_path, snapshots_in
from neumann.backup.restore.replay import (
    check_tables,
    copied_bytes,
    find_tables,
    is_linked,
    table_directories,
)
from neumann.config import Config
from neumann.env.interfaces import Disk, Env, Files
from neumann.errors import (
    ArchiveGap,
    BadInput,
    BeyondArchive,
    ColdObject,
    Corrupt,
    DiskFull,
    NeumannError,
    NotFound,
    RefusedByState,
    Unavailable,
    WrongHistory,
)
from neumann.format.checksum import digest
from neumann.format.names import SNAPSHOTS, WAL, Paths
from neumann.format.special import TIME_ERROR_MAX_NS
from neumann.format.times import time_text
from neumann.storage.store.manifests import load_newest
from neumann.storage.wal.segment_file import configurations_of


@dataclass(frozen=True, slots=True)
class Request:
    """The options of a restore. A location is an absolute directory, `host:path`, `s3://...`, or "" for
    none. With `repository_alone` the snapshots of the data directory are not used, and never the one with the
    id `without`.

    `to` is restored instead of `data_dir`, which then only supplies snapshots. `jobs` log files are fetched
    at the same time; 0 leaves that to the backend. `running` is the timeline of a running cluster, as it
    reports it. `if_log_end`: see `refuse_changed` in execute.py.
    """

    target: Target
    data_dir: str
    node_id: str
    address: str
    peers: Mapping[str, str] = field(default_factory=dict)
    repo: str = ""
    wal_dir: str = ""
    snapshot_dir: str = ""
    include_tail: str = ""
    timeline: str = ""
    running: str = ""
    to: str = ""
    block_bytes: int = 32 * 1024
    segment_bytes: int = 64 * 1024 * 1024
    index_jump: int | None = None
    as_new_cluster: bool = False
    start_paused: bool = False
    repository_alone: bool = False
    without: str = ""
    delta: bool = False
    again: bool = False
    if_log_end: int | None = None
    jobs: int = 0
    protect: str = ""
    """`[backup] protect` of the node that is restored."""
    known: Mapping[str, KnownSegment] = field(default_factory=dict, repr=False)
    """Cached metadata of the archive's segments."""
    is_automatic: bool = False
    """Whether `restore_if_missing` asks for this restore of `latest`, and not an operator."""
    checks_tables: bool = True
    """Whether the plan also reads the table files that the restore will copy."""
    in_place: bool = False
    """The backup is read where it is (`in_place.py`), so its table files are neither verified nor copied."""
    corrupt: Mapping[str, str] = field(default_factory=dict)
    """The directories of the snapshots that have turned out to be corrupt, each with its error."""
    catalog: Catalog | None = field(default=None, repr=False)
    """The catalog of an earlier plan from the same source, with the log that it has downloaded."""

    def __post_init__(self) -> None:
        if self.to and not self.to.startswith("/"):
            raise BadInput(
                f"--to {self.to} names a remote location, and a restore needs a local directory",
                remedy="start a relative path that contains a colon with ./",
            )

    @classmethod
    def of(cls, target: Target, config: Config, **options: Any) -> Request:
        """A restore of the node that `config` describes. `options` are other fields."""
        node, protect = config.node, config.backup.protect
        return cls(
            target,
            node.data_dir,
            node.id,
            node.advertise,
            {} if options.get("as_new_cluster") else node.others,
            block_bytes=config.store.block_bytes,
            segment_bytes=config.wal.segment_bytes_max,
            protect=protect and resolve(protect),
            **options,
        )

    @property
    def root(self) -> str:
        """The directory that is restored."""
        return self.to or self.data_dir

    @property
    def is_restore_test(self) -> bool:
        """Whether it is a restore beside the cluster, which shows that the archive is good."""
        return self.as_new_cluster or bool(self.to)


@dataclass(frozen=True, slots=True)
class Plan:
    """A restore that can be executed. `notes` tell the operator what is left out, and why.

    Leaving a `with` block stops the threads of `prefetcher`. They start again if the plan reads more.
    """

    request: Request
    catalog: Catalog
    path: RecoveryPath
    notes: tuple[str, ...]
    set_aside_bytes: int
    needed_bytes: int
    free_bytes: int
    prefetcher: Prefetcher

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.prefetcher.close()

    @property
    def fingerprint(self) -> bytes:
        """Names the result: the cut and its new owner. Two plans for the same result have the same one."""
        timeline, index = self.path.origin
        cluster_id = self.path.cut.history.cluster_id.hex()
        flags = (self.request.as_new_cluster, self.request.start_paused)
        words = (cluster_id, str(timeline), index, *flags, self.request.node_id)
        # An operator who undoes a run restores the state from which it began, and that is no repetition.
        mark = b" automatic" if self.request.is_automatic else b""
        return digest(repr(words).encode() + mark)


def plan_restore(env: Env, request: Request) -> Plan:
    """Find out what a restore will do.

    Raises what `find_path` raises, NotFound for a missing location, and DiskFull if there is no disk space.
    """
    prefetcher = _prefetcher(env, request)
    with contextlib.ExitStack() as on_error:
        on_error.callback(prefetcher.close)
        plan = make_plan(env, request, prefetcher)
        _check_space(plan)
        on_error.pop_all()
    return plan


def plan_without_base(env: Env, plan: Plan, error: Corrupt) -> Plan:
    """Plan again, because the snapshot of `plan` is corrupt. Corrupt if no other one leads to the target."""
    corrupt = {**plan.request.corrupt, plan.path.snapshot.directory: str(error)}
    again = make_plan(env, replace(plan.request, corrupt=corrupt, catalog=plan.catalog), plan.prefetcher)
    if again.path.cut.history != plan.path.cut.history:
        raise Unavailable("the archive's timelines changed during the restore", remedy="run it again")
    return again


def _prefetcher(env: Env, request: Request) -> Prefetcher:
    return Prefetcher(
        env.backends, request.jobs or parallel_reads(env.backends, request.repo or request.wal_dir)
    )


def check_repository_alone(env: Env, plan: Plan) -> None:
    """If the plan begins with a snapshot of the data directory, check that another machine can reach the same
    target from the repository alone. The error is that machine's."""
    request, directory = plan.request, plan.path.snapshot.directory
    if not request.repo or not directory.startswith(f"{request.data_dir}/"):
        return
    try:
        with contextlib.closing(_prefetcher(env, request)) as prefetcher:
            alone = make_plan(env, replace(request, repository_alone=True), prefetcher)
        if alone.path.origin != plan.path.origin:
            timeline, index = alone.path.origin
            raise ArchiveGap(f"it ends at index {index} of timeline {timeline}")
    except NeumannError as error:
        error.message = f"{request.repo} alone is not enough for another machine: {error.message}"
        here = f"here the restore can start from {directory}: the same command without --dry-run"
        error.remedy = "; ".join(filter(None, [error.remedy, here]))
        raise


def make_plan(env: Env, request: Request, prefetcher: Prefetcher) -> Plan:
    """Make the plan with this prefetcher, which stays open. Free space is only noted here."""
    disk = env.disk
    files = env.backends
    first_start = claim.unused_history(files, request.repo) if request.is_automatic else None
    source = _source(files, request, may_be_empty=first_start is not None)
    tail = sources.tail(files, request.include_tail)
    catalog = request.catalog or Catalog(
        files, source.wal_directory, tail, prefetcher, request.known, for_replay=True
    )
    if first_start is not None:
        catalog.add_history(first_start)
    path, notes, has_snapshots = _choose_path(env, request, catalog, source.snapshot_directory)
    if request.target.kind is TargetKind.TIME:
        refuse_unreliable_time(catalog, path)
    if not request.as_new_cluster:
        _refuse_slow_clock(catalog, path, env.clock.wall_ns())
    path = path._replace(seen=path.seen | seen_on_disk(disk, Paths(request.data_dir)))
    if _means_newest_backup(request, catalog):
        is_named = bool(request.timeline or request.running)
        newest_backup.require_newest(catalog, source.snapshot_directory, path, is_timeline_named=is_named)
        notes.append(newest_backup.describe(path))
    elif catalog.is_empty and first_start is None:
        notes += _notes_on_missing_log(source.wal_directory or f"{request.repo}/wal", path, has_snapshots)
    notes += [f"not used: {error.message}" for error in path.rejected]
    if request.protect and request.protect == request.repo and not request.as_new_cluster:
        notes.append(
            f"this node will write to {request.protect}, as its `protect` key says. For a staging copy of a "
            "cluster that keeps running, use --as-new-cluster and another repository"
        )
    notes += catalog.unused_tail + _notes_on_tail(catalog, path) + _notes_on_restores(catalog, path)
    if request.running and not request.timeline:
        notes += _notes_on_running(catalog, path)
    if not catalog.tail:
        notes += _notes_on_local_log(disk, Paths(request.data_dir), path)
    notes += [str(problem.error) for problem in catalog.problems]
    needed = path.log_bytes + _copied_bytes(env, request, path)
    paths = Paths(request.root)
    free = disk.free_bytes(_existing_parent(env, request.root))
    old = sum(swap.tree_bytes(disk, part) for part in (paths.raft, paths.store))
    return Plan(request, catalog, path, tuple(notes), old, needed + request.segment_bytes, free, prefetcher)


def _means_newest_backup(request: Request, catalog: Catalog) -> bool:
    return request.target.kind is TargetKind.LATEST and not catalog.tail and backups_only.is_on(catalog.names)


class _Choice(NamedTuple):
    """A path, notes on the snapshots that it leaves out, and whether the source has a usable one."""

    path: RecoveryPath
    notes: list[str]
    has_snapshots: bool


def _choose_path(env: Env, request: Request, catalog: Catalog, directory: str) -> _Choice:
    """Try the few backups that the target probably needs, and then all of them."""
    listed = env.backends.list(directory) if directory else []
    if skipped := unlikely_backups(catalog, listed, request.target):
        known = set(catalog.histories)
        # The second attempt repeats a refusal, and knows everything that can be restored instead.
        with contextlib.suppress(ArchiveGap, BadInput, BeyondArchive, ColdObject, Corrupt, WrongHistory):
            likely = [name for name in listed if name not in skipped]
            choice = _path_from(env, request, catalog, directory, likely)
            is_as_guessed = choice.has_snapshots and catalog.histories.keys() == known
            if is_as_guessed and not has_nearer_base(skipped, choice.path):
                return choice
    return _path_from(env, request, catalog, directory, listed)


def _path_from(env: Env, request: Request, catalog: Catalog, directory: str, listed: list[str]) -> _Choice:
    """The path from one of the listed backups, or from a snapshot in the data directory."""
    files = env.backends
    notes: list[str] = []
    snapshots, unused = snapshots_in(files, directory, listed)
    notes += unused
    has_snapshots = bool(snapshots)
    clusters = catalog.cluster_ids() | {snapshot.manifest.history.cluster_id for snapshot in snapshots}
    if not request.repository_alone and not _means_newest_backup(request, catalog):
        snapshots += _local_snapshots(env, Paths(request.data_dir), clusters, notes)
    for snapshot in snapshots:
        catalog.add_history(snapshot.manifest.history)
    snapshots = [one for one in snapshots if one.manifest.snapshot_id != request.without]
    if request.timeline:
        snapshots = _select_cluster(catalog, snapshots, request.timeline, notes)
    path = _find_intact_path(files, catalog, snapshots, request, notes, unused)
    return _Choice(path, notes, has_snapshots)


def _source(files: Files, request: Request, *, may_be_empty: bool) -> sources.Source:
    if may_be_empty:
        return sources.Source(f"{request.repo}/{WAL}", f"{request.repo}/{SNAPSHOTS}")
    return sources.source(
        files, repo=request.repo, wal_dir=request.wal_dir, snapshot_dir=request.snapshot_dir
    )


def _refuse_slow_clock(catalog: Catalog, path: RecoveryPath, now_ns: int) -> None:
    """RefusedByState if this machine's clock is behind the clocks of the cluster at the end of the archive.
    The new timeline would seem older than writes that it leaves out, so the old nodes would not be fenced by
    it (discovery/fencing.py). A sole member has no peers to fence, and its own clock may have been the wrong
    one."""
    seals = chain.from_iterable(catalog.seals(one.timeline, one.first_index) for one in catalog.newest())
    clocks = [seal.clock_ns for seal in seals if seal.error_ns <= TIME_ERROR_MAX_NS]
    newest_ns = max(clocks, default=0)
    if newest_ns > now_ns + TIME_ERROR_MAX_NS and _has_several_members(catalog, path):
        raise RefusedByState(
            f"the clock of this machine shows {time_text(now_ns)}, and the archive has log of "
            f"{time_text(newest_ns)}",
            remedy="set the clock, then run it again",
            detail={"reason": "slow_clock"},
        )


def _has_several_members(catalog: Catalog, path: RecoveryPath) -> bool:
    """Whether the membership at the cut has more than one node. Every timeline begins with one."""
    timeline = path.cut.history.timeline
    for part in reversed(path.parts):
        segment = part.segment
        if segment.timeline != timeline:
            break
        if changes := configurations_of(catalog.read(segment), segment.path, part.through_index):
            return len(changes[-1].members) > 1
    manifest = path.snapshot.manifest
    return manifest.history.timeline == timeline and len(manifest.configuration.members) > 1


def _find_intact_path(
    files: Files,
    catalog: Catalog,
    snapshots: list[Snapshot],
    request: Request,
    notes: list[str],
    unused: Sequence[str],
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
                _check_snapshot(files, snapshot, request)
            return path
        except (Corrupt, FileNotFoundError) as error:
            notes.append(f"snapshot {snapshot.manifest.snapshot_id} is corrupt and not used: {error}")
            corruption = corruption or Corrupt(f"{snapshot.kind} {snapshot.directory} is corrupt: {error}")
            snapshots = [one for one in snapshots if one != snapshot._replace(position=(0, 0))]


def _check_snapshot(files: Files, snapshot: Snapshot, request: Request) -> None:
    if snapshot.directory in request.corrupt:
        raise Corrupt(request.corrupt[snapshot.directory])
    if request.in_place:
        return
    if request.checks_tables or is_linked(snapshot.directory, request.root):
        check_tables(files, snapshot.directory, snapshot.manifest)
    else:
        find_tables(files, snapshot.directory, snapshot.manifest.tables)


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


def _copied_bytes(env: Env, request: Request, path: RecoveryPath) -> int:
    """The size of the tables that are copied. Linked ones need no disk space."""
    if not path.snapshot.directory or request.in_place:
        return 0
    refs, reuse = path.snapshot.manifest.tables, reused_directories(env.disk, request)
    return copied_bytes(env.disk, path.snapshot.directory, refs, request.root, env.backends, reuse)


def reused_directories(disk: Disk, request: Request) -> list[str]:
    """With --delta: directories whose tables are linked instead of copied."""
    return table_directories(disk, Paths(request.data_dir)) if request.delta and not request.to else []


def _check_space(plan: Plan) -> None:
    if plan.needed_bytes <= plan.free_bytes:
        return
    raise DiskFull(
        f"{plan.request.root} has {plan.free_bytes} bytes free and {plan.needed_bytes} are needed",
        remedy="free disk space, or name a --to DIR on another disk; aside-list shows what restores have set "
        "aside, and aside-delete ID deletes it, with any writes that were never archived",
    )


def _existing_parent(env: Env, path: str) -> str:
    while not env.disk.exists(path):
        path = path.rpartition("/")[0] or "/"
    return path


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
    tail = [part for part in path.parts if catalog.is_tail(part.segment)]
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


def _notes_on_local_log(disk: Disk, paths: Paths, path: RecoveryPath) -> list[str]:
    """The log in the data directory may have entries that the archive lacks, and that no other node has."""
    if path.target.kind is not TargetKind.LATEST:
        return []
    history = path.cut.history
    try:
        own = Catalog(disk, paths.wal)
        newest = own.last_to_begin(history.timeline)
        beyond = Span(history.timeline, path.cut.index)
        if newest is None or writes_in(own, beyond, counts_expiry=True) is not Writes.SOME:
            return []
        end = own.scan(newest, bodies=False).last.index
    except (NeumannError, OSError) as error:
        return [
            f"the log in {paths.wal} can't be read, and may continue after index {path.cut.index}: {error}"
        ]
    return [
        f"the log in {paths.root} continues to index {end}, committed or not: --include-tail "
        f"{shlex.quote(paths.root)} takes it; where the cluster runs, archive-flush archives it"
    ]
