"""`restore --until latest` on a node that was rolled back to a disk image, and has written since.

The node's log then contradicts the archive. The restore follows the archive, and warns that the node's writes
go to aside/. The keys tell the histories apart: "old" was written before the image, "later" by the original
after it, and "since" by the node after the rollback. The node's directory is `data`, the repository is
`repo`, and `--include-tail` adds a node's unarchived log to a restore.
"""

import re
import shutil
from pathlib import Path

import pytest

import neumann.sync
from neumann.errors import ArchiveGap
from tests.backup.restore.restoring import DISK
from tests.support.cli import run_admin
from tests.support.histories import Cluster, rows_in, segment_files

pytestmark = pytest.mark.integration

SOURCES = ["--repo repo", "--wal-dir repo/wal"]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def _rolled_back(tmp_path):
    """A rolled-back node with a snapshot from before the rollback, and one after it.

    The archive begins after the row "old", so a restore needs a snapshot. Only the node has any.
    """
    # With the same seed, both write the same log up to the image.
    original = Cluster.fresh(DISK, f"{tmp_path}/original", archive=f"{tmp_path}/repo/wal")
    image = Cluster.fresh(DISK, f"{tmp_path}/image")
    for cluster in (original, image):
        cluster.put("old", 1)
        cluster.snapshot()

    original.put("later", 1)
    original.seal()

    image.wall_ns = original.wall_ns
    for _ in range(3):
        image.put("since", 1)
    image.snapshot()

    segment_files(original.archive)[0].unlink()
    Path(image.root).rename("data")


def restore(options):
    """Run `neumann-admin restore --quiet` in place on `data`, with these further options."""
    words = ("restore", "--data-dir", "data", "--quiet", *options.split())
    return run_admin(words, {}, pytest.MonkeyPatch())


def restored_keys():
    return sorted(key for _, key in rows_in(DISK, str(Path("data").absolute())))


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.usefixtures("_rolled_back")
def test_the_nodes_older_snapshot_is_the_base_and_a_quiet_restore_warns(source):
    result = restore(f"{source} --until latest")
    assert result.code == 0
    assert result.err.count("aside/") == 1
    assert restored_keys() == ["later", "old"]


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.usefixtures("_rolled_back")
def test_a_copy_of_the_newer_snapshot_in_the_repository_is_not_used(source):
    shutil.move("data/raft/snapshots", "repo/snapshots")

    result = restore(f"{source} --until latest")
    assert result.code == 0, result.err

    # The restored node writes to the repository, from which a lost disk can be restored.
    with neumann.sync.open("data", node_id="n1", protect="repo") as db:
        db.put("t", "new", 1)
    shutil.rmtree("data")
    assert restore("--repo repo --until latest --node-id n1").code == 0
    assert restored_keys() == ["later", "new", "old"]


@pytest.mark.usefixtures("_rolled_back")
def test_without_the_nodes_log_a_warning_names_the_end_of_the_archive():
    shutil.copytree("data/raft/snapshots", "repo/snapshots")
    for segment in Path("data/raft/wal").glob("*.wal"):
        segment.unlink()

    [target] = re.findall(r"--until-index \d+", restore("--repo repo --until latest").err)
    assert restore(f"--repo repo {target}").code == 0
    assert restored_keys() == ["later", "old"]


@pytest.mark.usefixtures("_rolled_back")
def test_without_an_older_snapshot_the_restore_is_refused():
    shutil.rmtree("data/raft/snapshots")

    result = restore("--repo repo --until latest")
    assert result.code == ArchiveGap.exit_code
    assert "rolled back" in result.err
    assert not list(Path("data").glob("aside/*"))


@pytest.mark.usefixtures("_rolled_back")
def test_include_tail_keeps_the_nodes_own_rows():
    result = restore("--repo repo --until latest --include-tail data")
    assert (result.code, result.err) == (0, "")
    assert restored_keys() == ["old", "since"]


def roll_back(tmp_path, writes_since):
    """Create a rolled-back node with this many puts since, and no new snapshot. Returns the original.

    The archive has three writes after the image.
    """
    original = Cluster.fresh(DISK, f"{tmp_path}/original", archive=f"{tmp_path}/repo/wal")
    image = Cluster.fresh(DISK, f"{tmp_path}/image")
    for cluster in (original, image):
        cluster.put("old", 1)
        cluster.snapshot()

    for _ in range(3):
        original.put("later", 1)
    original.seal()
    for _ in range(writes_since):
        image.put("since", 1)
    Path(image.root).rename("data")
    return original


@pytest.mark.parametrize("tail", ["", "--include-tail data"])
@pytest.mark.parametrize("writes_since", [0, 1, 4, 9])
def test_a_quiet_restore_warns_of_writes_that_no_snapshot_has(tmp_path, writes_since, tail):
    roll_back(tmp_path, writes_since)

    result = restore(f"--repo repo --until latest {tail}")

    assert result.code == 0
    assert restored_keys() == ["later", "old"]
    if writes_since:
        assert "Machines were rolled back" in result.err
    else:
        assert not result.err


@pytest.mark.parametrize("writes_since", [0, 1, 6, 20])
def test_a_restore_of_a_backup_beyond_the_archived_log_warns_too(tmp_path, writes_since):
    """Bug: there was no warning if the last write lay between the end of that log and the backup."""
    original = roll_back(tmp_path, writes_since)
    for _ in range(9):
        original.put("only in the backup", 1)
    original.snapshot(backup=f"{tmp_path}/repo/snapshots")
    segment_files(original.archive)[-1].unlink()

    result = restore("--repo repo --until latest")

    assert result.code == 0
    assert restored_keys() == ["later", "old", "only in the backup"]
    if writes_since:
        assert "aside/" in result.err
    else:
        assert not result.err


def test_a_contradicted_log_is_not_offered_as_a_tail(tmp_path):
    roll_back(tmp_path, writes_since=9)
    plan = restore("--repo repo --until latest --dry-run").out
    assert "aside/" in plan
    assert "--include-tail" not in plan


def test_a_restore_of_a_later_timeline_warns_too(tmp_path):
    original = roll_back(tmp_path, writes_since=1)
    assert restore("--repo repo --until latest --to next").code == 0
    successor = Cluster.restored(original, f"{tmp_path}/next", {})
    successor.put("new", 1)
    successor.seal()

    assert "aside/" in restore("--repo repo --until latest").err
    assert restored_keys() == ["later", "new", "old"]


@pytest.fixture
def lagging(tmp_path):
    """Nothing was rolled back. Archiving has stopped after "old", and the node has pruned its log since."""
    cluster = Cluster.fresh(DISK, str(tmp_path), archive=f"{tmp_path}/repo/wal")
    for key in ("old", "unarchived"):
        cluster.put(key, 1)
        cluster.snapshot()

    segment_files(cluster.archive)[1].unlink()
    for segment in segment_files(cluster.paths.wal)[:2]:
        segment.unlink()
    Path(cluster.root).rename("data")
    return cluster


@pytest.mark.usefixtures("lagging")
def test_a_snapshot_that_cannot_be_compared_is_used():
    result = restore("--repo repo --until latest")
    assert result.code == 0
    assert "--until-index" in result.err
    assert restored_keys() == ["old", "unarchived"]


@pytest.mark.parametrize("fork_index", [2, 4])
def test_no_warning_leads_back_from_a_later_timeline(lagging, tmp_path, fork_index):
    assert restore(f"--repo repo --until-index {fork_index} --to next").code == 0
    successor = Cluster.restored(lagging, f"{tmp_path}/next", {})
    successor.put("new", 1)
    successor.seal()

    result = restore("--repo repo --until latest")
    assert result.code == 0
    assert "new" in restored_keys()
    assert "--until-index" not in result.err
