"""Regression tests for restore bugs that cost users of other systems data.

A test's name gives the project and its issue numbers, and its docstring says what happened there. A `Cluster`
(tests/support/histories.py) writes a log without a running node, archives it at each `seal()`, and lists what
it wrote in `frames`. In a plan, `path.cut` is the last entry to restore, and `path.snapshot` is where the
replay starts.
"""

import asyncio
import errno
import shutil
import tracemalloc
from pathlib import Path

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.sources import SourceDirectories
from neumann.backup.archive.targets import Target, TargetKind, parse_target
from neumann.backup.restorable.survey import survey
from neumann.backup.restore.destination import RestorePlan
from neumann.backup.restore.entries import entries_around
from neumann.backup.restore.execute import RestoreReport
from neumann.env.disk import RealDisk, RealFile
from neumann.errors import ArchiveGap, BeyondArchive, Corrupt, WrongHistory
from neumann.format.names import Paths, parse_segment, parse_snapshot
from neumann.storage.snapshot.publish import list_published
from neumann.storage.store.manifests import load_newest
from tests.support.histories import SECOND, SEGMENT_BYTES, Cluster, make_env, rows_in, segment_files
from tests.support.restores import RestoreOptions, plan_restore, restore

DISK = RealDisk()
LATEST = parse_target(until="latest")


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """Four archived segments, with the entries 1..2, 3..4, 5 and 6..7. There is a backup at index 5."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    DISK.make_dirs(snapshot_dir_of(cluster))
    for number in range(2):
        cluster.put(f"a{number}", number)
        cluster.seal()
    cluster.snapshot(snapshot_dir_of(cluster))
    cluster.put("b", 1)
    cluster.seal()
    return cluster


def snapshot_dir_of(cluster: Cluster) -> str:
    return f"{cluster.archive}-snapshots"


def at_time(time_ns: int) -> Target:
    return Target(TargetKind.TIME, "then", time_ns)


def request(cluster: Cluster, target: Target, to: str = "", **more: object) -> RestoreOptions:
    """Return the options that restore the cluster's archive and backups, in place or into `to`."""
    return RestoreOptions(
        target,
        data_dir=f"{cluster.archive}-none" if to else cluster.root,
        node_id="n1",
        address="h1:7878",
        wal_dir=cluster.archive,
        snapshot_dir=snapshot_dir_of(cluster),
        segment_bytes=SEGMENT_BYTES,
        to=to,
        **more,  # type: ignore[arg-type]
    )


def plan(cluster: Cluster, target: Target, disk: RealDisk = DISK) -> RestorePlan:
    return plan_restore(make_env(disk), request(cluster, target, f"{cluster.archive}-to"))


def run_restore(options: RestoreOptions) -> RestoreReport:
    env = make_env(DISK)
    return asyncio.run(restore(env, plan_restore(env, options)))


def expire_log_before_snapshot(cluster: Cluster) -> None:
    """Delete the log before the snapshot, as retention does."""
    for path in segment_files(cluster.archive)[:3]:
        path.unlink()


def test_pgbackrest_817_615_a_target_before_the_first_backup(cluster: Cluster) -> None:
    """The target was silently ignored, and everything was replayed to the end."""
    expire_log_before_snapshot(cluster)

    with pytest.raises(BeyondArchive, match="before the first snapshot") as refused:
        plan(cluster, at_time(cluster.frames[1].time_ns))
    assert refused.value.exit_code == 3
    assert "recoverable:" in refused.value.remedy


def test_pgbackrest_1526_1934_an_idle_log_proves_that_nothing_happened(cluster: Cluster) -> None:
    """A target after the last write failed, because an idle database looked like an archive that had ended.

    Here an archived seal shows that nothing happened up to its own time, and not a nanosecond further.
    """
    last_write = cluster.put("last", 1)
    idle = cluster.seal()

    reached = plan(cluster, at_time(idle.time_ns - 1)).path.cut
    assert reached.index == last_write.last
    assert plan(cluster, at_time(idle.time_ns)).path.cut.index == idle.last
    with pytest.raises(BeyondArchive):
        plan(cluster, at_time(idle.time_ns + 1))


def test_pgbackrest_1168_a_target_that_is_the_backups_own_time(cluster: Cluster) -> None:
    """A backup could not become consistent at its own stop time. A snapshot is one point in time, and can be
    restored."""
    expire_log_before_snapshot(cluster)
    (snapshot,) = list_published(DISK, snapshot_dir_of(cluster))
    assert snapshot.manifest is not None
    time_ns = snapshot.manifest.time_ns

    assert plan(cluster, at_time(time_ns)).path.cut.index == snapshot.manifest.point.index
    with pytest.raises(BeyondArchive):
        plan(cluster, at_time(time_ns - 1))


class FailingDisk(RealDisk):
    """A disk that cannot open the files whose path contains `part`."""

    def __init__(self, part: str) -> None:
        self.part = part

    def open(self, path: str, *, write: bool = False, create: bool = False) -> RealFile:
        if self.part in path:
            raise OSError(errno.EIO, "Input/output error", path)
        file = super().open(path, write=write, create=create)
        assert isinstance(file, RealFile)
        return file


@pytest.mark.parametrize("position", [2, -1])
def test_wal_g_1126_an_error_in_reading_is_not_the_archives_end(cluster: Cluster, position: int) -> None:
    """Any error counted as `no more segments`. The server was promoted too early, and data were lost."""
    disk = FailingDisk(segment_files(cluster.archive)[position].name)

    with pytest.raises(OSError) as refused:
        plan(cluster, LATEST, disk)
    assert refused.value.errno == errno.EIO


def test_an_unreadable_segment_stops_only_the_restores_that_need_it(cluster: Cluster) -> None:
    disk = FailingDisk(segment_files(cluster.archive)[0].name)
    assert plan(cluster, LATEST, disk).path.cut == plan(cluster, LATEST).path.cut

    with pytest.raises(OSError) as refused:
        plan(cluster, parse_target(until_index=1), disk)
    assert refused.value.errno == errno.EIO


def test_a_corrupt_entry_after_the_target_is_described_by_its_file(cluster: Cluster) -> None:
    cluster.put("wanted", 1)
    target = at_time(cluster.frames[-1].time_ns)
    cluster.put("unwanted", 1)
    cluster.seal()
    path = segment_files(cluster.archive)[-1]
    planned = plan(cluster, target)
    path.write_bytes(path.read_bytes().replace(b"unwanted", b"Unwanted"))

    last, first = entries_around(Catalog(DISK, cluster.archive), planned.path.cut)
    assert last is not None
    assert last.what.endswith("/wanted")
    assert first is not None
    assert path.name in first.what


@pytest.mark.parametrize("kept", [0, 100])
def test_wal_g_63_wal_e_169_a_short_segment_in_the_middle(cluster: Cluster, kept: int) -> None:
    """Recovery ended silently before the last segment."""
    for _ in range(2):
        cluster.put("c", 1)
        cluster.seal()
    path = segment_files(cluster.archive)[-2]
    path.write_bytes(path.read_bytes()[:kept])

    with pytest.raises(Corrupt, match=path.name):
        plan(cluster, LATEST)


def test_wal_g_use_sentinel_time_order_is_by_ancestry_and_not_by_name(cluster: Cluster) -> None:
    """After a new timeline began, new backups sorted before old ones by name, and the new ones were deleted.

    Here `latest` is the end of the child. The parent's snapshot was taken after the fork, so the child cannot
    use it.
    """
    to = f"{cluster.archive}-child"
    run_restore(request(cluster, at_time(cluster.frames[1].time_ns), to))
    child = Cluster.restored(cluster, to, rows_in(DISK, to))
    child.put("child", 1)
    child.seal()

    planned = plan(cluster, LATEST)
    assert planned.path.cut.index == child.archived_end.last
    assert planned.path.snapshot.kind == "the empty initial state"
    assert {use.segment.timeline for use in planned.path.parts} == {
        cluster.manifest.history.timeline,
        child.manifest.history.timeline,
    }


def test_foundationdb_12038_12673_a_hole_makes_two_windows(cluster: Cluster) -> None:
    """One window was computed over a gap in the log, and could not be restored."""
    segment_files(cluster.archive)[1].unlink()

    assert plan(cluster, at_time(cluster.frames[1].time_ns)).path.cut.index == 2
    assert plan(cluster, LATEST).path.cut.index == cluster.archived_end.last
    with pytest.raises(ArchiveGap) as refused:
        plan(cluster, at_time(cluster.frames[2].time_ns))
    # Each of the two windows is printed as a range of times and a range of indexes.
    assert refused.value.remedy.count(" .. ") >= 2 * 2


def test_etcd_16028_kubernetes_118501_revisions_never_go_back(cluster: Cluster) -> None:
    """Revisions were used a second time, so watchers kept stale values in their caches."""
    run_restore(request(cluster, at_time(cluster.frames[1].time_ns)))

    base = load_newest(DISK, Paths(cluster.root).store)
    assert base is not None
    assert base.point.index > cluster.log.last.index
    assert base.point.term > cluster.term


def test_etcd_9096_8169_another_cluster_is_reported_in_one_line_with_the_remedy(
    cluster: Cluster, tmp_path: Path
) -> None:
    other = Cluster.fresh(DISK, str(tmp_path / "other"), 2)

    with pytest.raises(WrongHistory) as refused:
        run_restore(request(cluster, LATEST).replace(data_dir=other.root))

    text = str(refused.value)
    for cluster_id in (cluster.manifest.history.cluster_id, other.manifest.history.cluster_id):
        assert cluster_id.hex() in text
    assert "\n" not in text
    assert "rejoin" in text
    assert refused.value.exit_code == 6


@pytest.mark.parametrize("kept", [0, 100, -1])
def test_vault_12168_13234_a_truncated_snapshot_is_not_used(cluster: Cluster, kept: int) -> None:
    """`snapshot save` had returned a part of the file, and success."""
    (table,) = Path(snapshot_dir_of(cluster)).glob("*/*.table")
    table.write_bytes(table.read_bytes()[:kept])

    planned = plan(cluster, LATEST)
    assert planned.path.snapshot.kind == "the empty initial state"
    assert planned.notes

    # Without the older log, nothing can replace the snapshot.
    expire_log_before_snapshot(cluster)
    with pytest.raises(Corrupt, match=f"{table.parent} is corrupt"):
        plan(cluster, LATEST)


def test_rqlite_1561_rauthy_1204_a_restore_is_done_once(cluster: Cluster) -> None:
    """An automatic restore ran again at each restart, and replaced newer rows on the whole cluster."""
    options = request(cluster, at_time(cluster.frames[1].time_ns))
    first = run_restore(options)
    before = sorted(str(path) for path in Path(cluster.root).rglob("*"))
    rows = rows_in(DISK, cluster.root)

    for _ in range(3):
        again = run_restore(options)
        assert again.already
        assert again.restored == first.restored

    assert sorted(str(path) for path in Path(cluster.root).rglob("*")) == before
    assert rows_in(DISK, cluster.root) == rows


def test_tidb_68857_36246_the_point_that_is_shown_can_be_restored(cluster: Cluster) -> None:
    """The restorable point that was shown was after the checkpoint, so a restore to it failed."""
    with pytest.raises(BeyondArchive) as refused:
        plan(cluster, at_time(cluster.now_ns + SECOND))

    # The remedy ends with "FIRST_TIME .. LAST_TIME (index FIRST .. LAST)".
    before_last_index = refused.value.remedy.rpartition(" .. ")[0]
    shown = before_last_index.rpartition(" .. ")[2].partition(" (")[0]
    assert plan(cluster, parse_target(until=shown)).path.cut.index <= cluster.archived_end.last


def test_tidb_53648_the_report_shows_what_was_reached(cluster: Cluster, tmp_path: Path) -> None:
    report = run_restore(request(cluster, at_time(cluster.frames[2].time_ns), str(tmp_path / "to")))

    assert report.restored.reached_index == cluster.frames[2].last
    assert report.restored.reached_time_ns == cluster.frames[2].time_ns
    assert report.restored.rows == len(cluster.rows_at(cluster.frames[2].last))
    assert report.restored.digest


def test_pgbackrest_1490_a_restore_reports_its_progress(cluster: Cluster, tmp_path: Path) -> None:
    reports: list[tuple[int, int]] = []
    env = make_env(DISK)
    planned = plan_restore(env, request(cluster, LATEST, str(tmp_path / "to")))

    asyncio.run(restore(env, planned, lambda done, total: reports.append((done, total))))

    assert reports
    done, total = reports[-1]
    assert done == total > 0


def test_pgmoneta_911_a_failed_restore_leaves_nothing_half_written(cluster: Cluster) -> None:
    """A restore that fails after its plan was made changes nothing."""
    env = make_env(DISK)
    planned = plan_restore(env, request(cluster, LATEST))
    path = segment_files(cluster.archive)[-1]
    path.write_bytes(path.read_bytes()[:-60] + bytes(60))
    rows = rows_in(DISK, cluster.root)

    with pytest.raises(Corrupt):
        asyncio.run(restore(env, planned))

    assert rows_in(DISK, cluster.root) == rows
    assert not Path(cluster.root, "aside").exists()


def test_foundationdb_1740_what_another_tool_aged_out_is_not_promised(tmp_path: Path) -> None:
    """Another tool had deleted old files, and nothing showed that the rest could not be restored.

    Here any number of the oldest files may be gone. Every window that is shown can be restored exactly, and
    the index before the first window is refused.
    """
    cluster = Cluster.fresh(DISK, str(tmp_path), 3)
    backup = snapshot_dir_of(cluster)
    DISK.make_dirs(backup)
    cluster.work(30, backup)
    cluster.snapshot(backup)
    cluster.data()
    cluster.seal()

    # Order by index, because modification times can be equal. A snapshot follows the segment that it ends.
    indexes = {path: parse_segment(path.name).first_index for path in segment_files(cluster.archive)}
    indexes |= {path: parse_snapshot(path.name)[0] for path in Path(backup).iterdir()}
    by_age = sorted(indexes, key=indexes.get)

    # Delete the files one by one, oldest first.
    for number, path in enumerate(by_age[:-1]):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()

        (windows,) = survey(DISK, SourceDirectories(cluster.archive, backup)).recoverable.values()
        for position, window in enumerate(windows):
            for index in {window.first_index, window.last_index}:
                to = str(tmp_path / f"to-{number}-{position}-{index}")
                run_restore(request(cluster, parse_target(until_index=index), to))
                assert rows_in(DISK, to) == cluster.rows_at(index)

        before = windows[0].first_index - 1 if windows else cluster.archived_end.last
        if before >= 0:
            with pytest.raises((BeyondArchive, ArchiveGap)):
                plan(cluster, parse_target(until_index=before))


@pytest.mark.integration
def test_rqlite_1551_a_restore_holds_a_segment_and_not_the_archive(tmp_path: Path) -> None:
    """A whole backup of medium size was held in memory, and the program ran out of it."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    DISK.make_dirs(snapshot_dir_of(cluster))
    for number in range(40):
        cluster.put("often", number.to_bytes(2, "big") * 100_000)
        cluster.seal()
    sizes = [path.stat().st_size for path in segment_files(cluster.archive)]
    options = request(cluster, LATEST, str(tmp_path / "to"))

    tracemalloc.start()
    try:
        run_restore(options)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert len(sizes) == 40
    assert peak_bytes < sum(sizes) / 4
