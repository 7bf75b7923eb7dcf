"""`survey` reports the errors that a restore to the end of a repository would report.

It is the check behind `wal-verify` and `verify-checksums --repo`.

`Cluster` (tests/support/histories.py) writes the log and the snapshots of a cluster without running a node,
and knows the rows at each index. Its `seal()` ends a log segment and archives it.
"""

import asyncio
import shutil
from pathlib import Path

import pytest

from neumann.backup.archive.log_check import exit_code_of
from neumann.backup.archive.sources import SourceDirectories
from neumann.backup.archive.targets import parse_target
from neumann.backup.restorable.survey import survey
from neumann.errors import ArchiveGap, BeyondArchive, NeumannError, NotFound
from neumann.format.manifest import Archiving
from tests.backup.restore.restoring import DISK, restore_options, run_restore
from tests.support.histories import SECOND, T0, Cluster, make_env, segment_files
from tests.support.restores import plan_restore, restore

LATEST = parse_target(until="latest")


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster that has archived a snapshot at index 2, and then eight segments."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    cluster.put("a", 1)
    cluster.manifest = cluster.manifest._replace(archiving=Archiving(True, 0))
    cluster.snapshot(f"{cluster.archive}-snapshots")
    for number in range(8):
        cluster.put(f"k{number}", number)
        cluster.seal()
    return cluster


def surveyed_problems(cluster: Cluster, *, restored_to: str) -> list[NeumannError]:
    """Return the problems of the survey, and assert that planning a restore has the same exit code."""
    archive = survey(DISK, SourceDirectories(cluster.archive, f"{cluster.archive}-snapshots"), bodies=True)
    problems = archive.check.problems + archive.unreachable

    code = 0
    try:
        plan_restore(make_env(DISK), restore_options(LATEST, cluster, restored_to))
    except NeumannError as error:
        code = error.exit_code
    assert exit_code_of(problems) == code, problems
    return problems


def test_an_intact_repository_has_no_problems(cluster: Cluster, tmp_path: Path) -> None:
    assert surveyed_problems(cluster, restored_to=f"{tmp_path}/r") == []


@pytest.mark.parametrize("count", [1, 2, 5])
def test_a_gap_between_the_newest_snapshot_and_the_log(cluster: Cluster, tmp_path: Path, count: int) -> None:
    """Bug: only gaps between two files were found. The segments after the only snapshot were gone, and
    wal-verify ended with 0 each night, although nothing later than the snapshot could be restored. The log
    before the snapshot is no gap: retention deletes it."""
    for path in segment_files(cluster.archive)[: count + 1]:
        path.unlink()

    (gap,) = surveyed_problems(cluster, restored_to=f"{tmp_path}/r")
    assert isinstance(gap, ArchiveGap)
    assert "entries 3.." in gap.message


def test_a_gap_between_two_segments_is_reported_once(cluster: Cluster, tmp_path: Path) -> None:
    segment_files(cluster.archive)[4].unlink()
    (gap,) = surveyed_problems(cluster, restored_to=f"{tmp_path}/r")
    assert isinstance(gap, ArchiveGap)


def test_a_parents_log_that_ends_before_the_fork(cluster: Cluster, tmp_path: Path) -> None:
    """The child timeline's log is complete, but the end of the parent's log before it is missing."""
    run_restore(restore_options(LATEST, cluster))
    last_segments = segment_files(cluster.archive)[-2:]
    child = Cluster.restored(cluster, cluster.root, cluster.rows)
    child.wall_ns += 60 * SECOND
    child.put("child", 1)
    child.seal()

    for path in last_segments:
        path.unlink()

    (gap,) = surveyed_problems(child, restored_to=f"{tmp_path}/r")
    assert isinstance(gap, ArchiveGap)
    assert str(cluster.manifest.history.timeline) in gap.message

    # With a snapshot of the child, that is no loss.
    child.snapshot(f"{cluster.archive}-snapshots")
    assert surveyed_problems(child, restored_to=f"{tmp_path}/s") == []


def test_a_log_that_begins_late_without_a_snapshot_is_a_gap(cluster: Cluster, tmp_path: Path) -> None:
    shutil.rmtree(f"{cluster.archive}-snapshots")
    segment_files(cluster.archive)[0].unlink()
    (gap,) = surveyed_problems(cluster, restored_to=f"{tmp_path}/r")
    assert isinstance(gap, ArchiveGap)
    assert "entries 1.." in gap.message


def test_a_clone_has_no_empty_beginning(cluster: Cluster, tmp_path: Path) -> None:
    """A clone starts with restored rows, so its log alone cannot be replayed from an empty state."""
    run_restore(restore_options(LATEST, cluster, f"{tmp_path}/clone", as_new_cluster=True))
    cluster.archive = f"{tmp_path}/other"
    DISK.make_dirs(cluster.archive)
    clone = Cluster.restored(cluster, f"{tmp_path}/clone", cluster.rows)
    clone.put("b", 1)
    clone.seal()

    (beyond,) = surveyed_problems(clone, restored_to=f"{tmp_path}/r")
    assert isinstance(beyond, BeyondArchive)


def test_a_log_that_is_not_there_though_it_was_archived(cluster: Cluster, tmp_path: Path) -> None:
    shutil.rmtree(cluster.archive)
    DISK.make_dirs(cluster.archive)
    (lost,) = surveyed_problems(cluster, restored_to=f"{tmp_path}/r")
    assert isinstance(lost, NotFound)
    assert "is it mounted" in lost.remedy

    # If the snapshot says that archiving was off, no log is expected.
    snapshots = f"{cluster.archive}-snapshots"
    shutil.rmtree(snapshots)
    cluster.manifest = cluster.manifest._replace(archiving=Archiving())
    cluster.snapshot(snapshots)
    for path in segment_files(cluster.archive):
        path.unlink()
    assert surveyed_problems(cluster, restored_to=f"{tmp_path}/s") == [], "it never archived"


def test_a_timeline_that_was_given_up_and_whose_log_has_gone_is_no_loss(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Retention keeps its history file forever. If that were a gap, the alarm would never end."""
    # A first restore creates a timeline, which a second restore abandons.
    run_restore(restore_options(parse_target(until_index=4), cluster, f"{tmp_path}/first"))
    Cluster.restored(cluster, f"{tmp_path}/first", cluster.rows_at(4))
    options = restore_options(
        LATEST, cluster, f"{tmp_path}/second", timeline=str(cluster.manifest.history.timeline)
    )
    env = make_env(DISK, now_ns=T0 + 7200 * SECOND)
    asyncio.run(restore(env, plan_restore(env, options)))
    second = Cluster.restored(cluster, f"{tmp_path}/second", cluster.rows)
    second.put("second", 1)

    # Retention leaves only a backup of the second one, and deletes the log around the first fork.
    snapshots = f"{cluster.archive}-snapshots"
    shutil.rmtree(snapshots)
    second.snapshot(snapshots)
    for path in segment_files(cluster.archive)[:6]:
        path.unlink()

    archive = survey(DISK, SourceDirectories(cluster.archive, snapshots))
    assert archive.check.problems + archive.unreachable == []
