"""`--wal-dir .../wal` falls back on the snapshots/ beside it, and only if it must."""

from __future__ import annotations

import shutil

import pytest

from neumann.backup.archive.targets import LATEST
from neumann.backup.planning import planned_restore
from neumann.backup.restore.execute import execute_plan
from neumann.backup.restore.sibling_snapshots import sibling_of
from neumann.errors import ArchiveGap, BeyondArchive
from tests.backup.restore.restoring import DISK, by_time, request
from tests.support.histories import Cluster, make_env, rows_in, segment_files


@pytest.fixture
def cluster(tmp_path):
    """Three segments, each with one put, and a snapshot after each."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1, archive=f"{tmp_path}/backups/wal")
    for key in "abc":
        cluster.put(key, 1)
        cluster.snapshot(f"{tmp_path}/backups/snapshots")
    return cluster


def restore(cluster, target):
    """Returns the restored keys, and the plan."""
    env, to = make_env(DISK), f"{cluster.root}-restored"
    options = request(target, cluster, to).replace(wal_dir=f"{cluster.archive}/")
    with planned_restore(env, options.request, options.destination, None) as plan:
        execute_plan(env, plan)
    return "".join(sorted(key for _, key in rows_in(DISK, to))), plan


def test_it_replaces_log_that_has_expired(cluster, tmp_path):
    segment_files(cluster.archive)[0].unlink()
    keys, plan = restore(cluster, by_time(cluster.frames[2].time_ns))
    assert keys == "ab" and f"{tmp_path}/backups/snapshots" in plan.notes[-1]


def test_it_bridges_a_gap(cluster):
    segment_files(cluster.archive)[1].unlink()
    assert restore(cluster, LATEST)[0] == "abc"


def test_a_complete_log_does_not_use_it(cluster):
    keys, plan = restore(cluster, LATEST)
    assert keys == "abc" and not plan.path.snapshot.directory and not plan.notes


def test_a_later_state_is_only_a_warning(cluster, tmp_path):
    segment_files(cluster.archive)[-1].unlink()
    keys, plan = restore(cluster, LATEST)
    assert keys == "ab" and f"--snapshot-dir {tmp_path}/backups/snapshots" in plan.notes[-1]


def test_a_target_before_all_snapshots_is_refused_with_their_window(cluster):
    segment_files(cluster.archive)[0].unlink()
    with pytest.raises(BeyondArchive) as refused:
        restore(cluster, by_time(cluster.frames[0].time_ns))
    assert "index 2 .. 6" in refused.value.remedy and "--snapshot-dir" in refused.value.remedy


@pytest.mark.parametrize("kind", ["missing", "file", "link", "foreign", "corrupt"])
def test_an_unusable_directory_is_ignored(cluster, tmp_path, kind):
    sibling = tmp_path / "backups/snapshots"
    moved = sibling.rename(tmp_path / "elsewhere")
    if kind == "file":
        sibling.write_text("x")
    elif kind == "link":
        sibling.symlink_to(moved)
    elif kind == "foreign":
        other = Cluster.fresh(DISK, f"{tmp_path}/other", 2)
        other.data(20)
        other.snapshot(str(sibling))
    elif kind == "corrupt":
        (sibling / "99-1").mkdir(parents=True)
        (sibling / "99-1/manifest").write_text("x")
    keys, plan = restore(cluster, LATEST)
    assert keys == "abc" and bool(plan.notes) == (kind != "missing")

    shutil.rmtree(plan.destination.to)
    segment_files(cluster.archive)[1].unlink()
    with pytest.raises(ArchiveGap) as refused:
        restore(cluster, LATEST)
    assert "--snapshot-dir" in refused.value.remedy
    assert (str(sibling) in refused.value.remedy) == (kind != "missing")


def test_a_later_state_of_another_cluster_is_not_recommended(cluster, tmp_path):
    sibling = tmp_path / "backups/snapshots"
    other = Cluster.fresh(DISK, f"{tmp_path}/other", 2)
    other.data(20)
    other.snapshot(str(sibling))
    keys, plan = restore(cluster, LATEST)
    assert keys == "abc" and not any("--snapshot-dir" in note for note in plan.notes)


@pytest.mark.parametrize(
    ("wal_dir", "sibling"),
    [
        ("backup:/b/wal/", "backup:/b/snapshots"),
        ("backup:wal", "backup:snapshots"),
        ("s3://backups/wal/", "s3://backups/snapshots"),
        ("s3://wal", ""),
        ("/b/old-wal", ""),
    ],
)
def test_where_it_is(wal_dir, sibling):
    assert sibling_of(wal_dir) == sibling
