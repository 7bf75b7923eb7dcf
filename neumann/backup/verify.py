"""Proves a repository: reads every byte of it, restores from it, and compares the rows.

`check_repository` finds every file that is damaged, missing, foreign or under a wrong name. `prove_backup`
then restores the state of a backup from the backup before it and the log, with the code of `wal-replay`. The
result must have the rows of the backup itself, and those that the cluster had counted. No running cluster is
needed.
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from neumann.archive.sources import source
from neumann.backup.extent import missing_log
from neumann.backup.repository import (
    BACKUP,
    BEGUN,
    CHECK,
    CLUSTER,
    CONDEMNED,
    COPY,
    LOG,
    PIN,
    Backup,
    RepositoryFiles,
)
from neumann.env.doors import Env
from neumann.env.files import naming
from neumann.errors import (
    ArchiveGap,
    BeyondArchive,
    Corrupt,
    FormatTooNew,
    NeumannError,
    NotFound,
    WrongHistory,
)
from neumann.format import names
from neumann.format.ids import Timeline
from neumann.format.manifest import TableRef
from neumann.format.times import time_text
from neumann.progress import Progress
from neumann.recovery.path import Survey, survey
from neumann.recovery.plan import Request, plan_restore
from neumann.recovery.replay import ContentSummary, read_content
from neumann.recovery.restore import RestoreReport, restore
from neumann.recovery.targets import Target, TargetKind
from neumann.snapshot.publish import table_path
from neumann.store.table_reader import Table

_JOBS = 4


class Found(NamedTuple):
    """What a repository has. `wrong` is empty if every file is good."""

    survey: Survey
    wrong: list[NeumannError]
    bytes: int


def check_repository(
    repository: RepositoryFiles, running: str = "", progress: Progress | None = None
) -> Found:
    """Read every byte: the log, each table once, manifests and records. `running` is the timeline of a
    cluster that runs."""
    wrong: list[NeumannError] = []
    for kind in (BACKUP, BEGUN, CHECK, CLUSTER, CONDEMNED, COPY, LOG, PIN):
        with _noting(wrong):
            repository.read_records(kind)
    with contextlib.suppress(Corrupt):  # noted already
        wrong += missing_log(repository)
    if any(isinstance(error, Corrupt) for error in wrong):
        backups = repository.backups(with_records=False)
    else:
        backups = repository.backups()
        wrong += _missing_backups(repository, backups)
    wrong += _unusable(repository, backups)
    tables = _tables(repository, backups)
    size = sum(repository.files.stat(path).size_bytes for path in tables)
    done = 0
    for path, ref in tables.items():
        with _noting(wrong), naming(path):
            table = Table(repository.files, path, ref)
            table.check()
            done += table.file_bytes
        if progress is not None:
            progress(done, size)
    wrong += _damaged_rest(repository, tables)
    where = source(repository.files, repo=repository.location)
    log = survey(repository.files, where, bodies=True, running=running)
    wrong += log.check.wrong + log.unreachable + list(_missing_histories(repository, log))
    with _noting(wrong):
        wrong += _foreign_records(repository, log)
    return Found(log, wrong, done + sum(run.bytes for run in log.check.ranges))


@contextlib.contextmanager
def _noting(wrong: list[NeumannError]) -> Iterator[None]:
    """Note damage, and go on. An error that may pass is raised."""
    try:
        yield
    except (Corrupt, FormatTooNew) as error:
        wrong.append(error)
    except FileNotFoundError as error:
        wrong.append(Corrupt(f"{error.filename} is gone"))


def _missing_backups(repository: RepositoryFiles, backups: list[Backup]) -> Iterator[NeumannError]:
    """`remove_backup` removes the record first. So a record without a backup tells of a loss."""
    there = {backup.id for backup in backups}
    for name in repository.read_records(BACKUP):
        if name not in there:
            yield Corrupt(f"{repository.snapshots}/{name} is gone, and no expire has deleted it")


def _unusable(repository: RepositoryFiles, backups: list[Backup]) -> Iterator[NeumannError]:
    """Backups that lack a file. One without a manifest may be on its way, or left over by a killed writer. A
    condemned one may be half deleted."""
    with contextlib.suppress(Corrupt):  # noted already
        begun = {name.rpartition(".")[0] for name in repository.read_records(BEGUN)}
        recorded = set(repository.read_records(BACKUP))
        condemned = {path for one in repository.read_records(CONDEMNED).values() for path in one["files"]}
        for backup in backups:
            if backup.published.path.removeprefix(f"{repository.location}/") in condemned:
                continue
            if not backup.is_complete and (backup.id not in begun or backup.id in recorded):
                remedy = "copy it again; or delete its directory, if it is no backup"
                yield Corrupt(f"{backup.published.path}: {backup.published.damage}", remedy=remedy)


def _tables(repository: RepositoryFiles, backups: list[Backup]) -> dict[str, TableRef]:
    """The path of each table, once: backups share them, by hard links or in `tables/`."""
    files = repository.files
    found: dict[str, TableRef] = {}
    known: set[tuple[str, int, int]] = set()
    for backup in backups:
        for ref in backup.manifest.tables if backup.manifest is not None else ():
            path = table_path(files, backup.published.path, ref.digest)
            with contextlib.suppress(FileNotFoundError):
                stat = files.stat(path)
                # Another host tells no inode. There a table with as many names as backups is one file.
                shared = stat.inode or (stat.links if stat.links > 1 else 0)
                key = (ref.name, stat.size_bytes, shared)
                if shared and key in known:
                    continue
                known.add(key)
                found[path] = ref
    return found


def _damaged_rest(repository: RepositoryFiles, known: Mapping[str, TableRef]) -> Iterator[NeumannError]:
    """Damaged files in `tables/` that no backup needs now: the next one might."""
    pool = f"{repository.location}/{names.TABLES}"
    for name in repository.files.list(pool):
        path, digest = f"{pool}/{name}", names.parse_table(name)
        if path in known or digest is None:
            continue
        try:
            table = Table(repository.files, path, None)
            table.check()
            if table.ref.digest != digest:
                yield Corrupt(f"{path}: is the table {table.ref.name} under another name")
        except (Corrupt, FormatTooNew) as error:
            yield error
        except FileNotFoundError:
            continue  # expired meanwhile


def _missing_histories(repository: RepositoryFiles, log: Survey) -> Iterator[NeumannError]:
    """A backup's manifest has the history of its timeline too, so a restore may do without the file."""
    listed = set(repository.files.list(f"{repository.location}/{names.WAL}"))
    for timeline in sorted({segment.timeline for segment in log.catalog.files}):
        if names.history_name(timeline) not in listed:
            yield ArchiveGap(f"{repository.location}/{names.WAL}/{names.history_name(timeline)} is missing")


def _foreign_records(repository: RepositoryFiles, log: Survey) -> Iterator[NeumannError]:
    clusters = {cluster_id.hex() for cluster_id in log.catalog.cluster_ids()}
    timelines = {str(timeline) for timeline in log.catalog.histories}
    for kind in (BACKUP, CHECK, CLUSTER):
        for name, record in repository.read_records(kind).items():
            if not {record.get("cluster_id")} <= clusters | {None} or (
                kind == CHECK and record["timeline"] not in timelines
            ):
                yield WrongHistory(f"the record {kind}/{name} in {repository.location} is of another cluster")


def condemn_damaged(repository: RepositoryFiles, wrong: Sequence[NeumannError], now_ns: int) -> None:
    """Let no later backup use a damaged table: `backup-create` brings it again. This deletes nothing."""
    paths = {str(error.detail.get("path", "")) for error in wrong}
    damaged = {name for path in paths if names.parse_table(name := posixpath.basename(path))}
    if not damaged:
        return
    folders = [f"{names.SNAPSHOTS}/{name}" for name in repository.files.list(repository.snapshots)]
    files = [f"{folder}/{name}" for folder in (names.TABLES, *folders) for name in sorted(damaged)]
    record = {"condemned": time_text(now_ns), "condemned_ns": now_ns, "files": files}
    repository.write_record(CONDEMNED, repository.token.hex(), record)


# --- restores ------------------------------------------------------------------------------------


def read_backup(repository: RepositoryFiles, backup: Backup) -> ContentSummary:
    """Every row of a backup. Corrupt if a byte has changed, or if the cluster had counted other rows."""
    if backup.manifest is None or not backup.is_complete:
        raise Corrupt(f"{backup.published.path}: {backup.published.damage}")
    found = read_content(repository.files, backup.published.path, backup.manifest)
    if backup.rows is not None:
        counted = ContentSummary(backup.rows, backup.content_digest)
        _compare(f"the backup {backup.id}", found, f"{backup.counted_by} counted", counted)
    return found


async def prove_backup(
    env: Env, repository: RepositoryFiles, backup: Backup, content: ContentSummary, scratch: str
) -> RestoreReport:
    """Restore the state of the backup from the one before it and the log. If there is no log up to it,
    restore the backup itself. Corrupt if the rows are others than `content`."""
    assert backup.manifest is not None
    timeline = backup.manifest.history.timeline
    index = backup.manifest.point.index
    target = Target(TargetKind.INDEX, f"index {index}", index=index)
    try:
        report = await restore_to(env, repository, target, timeline, scratch, without=backup.id)
    except (ArchiveGap, BeyondArchive, NotFound):
        # Every file was good and none is missing. So the log never reached back to an earlier backup, or has
        # expired.
        report = await restore_to(env, repository, target, timeline, scratch)
    restored = ContentSummary(report.restored.rows, report.restored.digest)
    _compare(f"the backup {backup.id}", content, "the log leads to", restored)
    return report


async def restore_to(
    env: Env,
    repository: RepositoryFiles,
    target: Target,
    timeline: Timeline | None,
    scratch: str,
    *,
    without: str = "",
) -> RestoreReport:
    """Restore into a new directory below `scratch`, as a cluster of its own, and remove it again."""
    root = f"{scratch}/restored"
    request = Request(
        target,
        root,
        "drill",
        "127.0.0.1:1",
        repo=repository.location,
        timeline=str(timeline) if timeline is not None else "",
        to=root,
        as_new_cluster=True,
        place_alone=True,
        without=without,
        jobs=1 if repository.location.startswith("/") else _JOBS,
    )
    try:
        return await restore(env, plan_restore(env, request))
    finally:
        env.disk.remove_tree(root)


def random_target(log: Survey, choose: Callable[[int], int]) -> tuple[Target, Timeline] | None:
    """An entry of the newest line of history that can be restored. `choose(n)` returns a number below n. None
    if there is no log on it."""
    if log.latest is None:
        return None
    timeline = log.latest.timeline
    ranges = [
        range(max(window.first_index, segment.first_index), min(window.last_index, end) + 1)
        for window in log.recoverable.get(str(timeline), ())
        for segment in log.catalog.segments(timeline)
        if (end := log.catalog.scan(segment, bodies=False).last.index)
    ]
    indexes = list(filter(None, ranges))
    if not indexes:
        return None
    some = indexes[choose(len(indexes))]
    index = some[choose(len(some))]
    return Target(TargetKind.INDEX, f"index {index}", index=index), timeline


def _compare(what: str, one: ContentSummary, who: str, other: ContentSummary) -> None:
    if one != other:
        raise Corrupt(
            f"{what} has {one.rows} rows with the digest {one.digest.hex()[:16]}, and {who} {other.rows} "
            f"with {other.digest.hex()[:16]}",
            remedy="restore from another backup; verify-checksums on each node tells which one is right",
        )
