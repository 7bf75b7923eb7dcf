"""`restore --until latest` on a node that has taken a snapshot since it was rolled back."""

import re
import shutil
from pathlib import Path

import pytest

import neumann.sync
from tests.embedded.driving import keys
from tests.support.cluster import BIN, Cluster, run

pytestmark = pytest.mark.integration

SOURCES = ["--repo repo", "--wal-dir repo/wal"]


@pytest.fixture(scope="module")
def incident(tmp_path_factory):
    """The archive begins after the row "old", so a restore needs a snapshot. Only the node has any."""
    root = tmp_path_factory.mktemp("rollback")
    wal = root / "files/repo/wal"
    wal.mkdir(parents=True)
    cluster = Cluster(root, ["n1"], {"wal": {"archive_command": f"cp %p {wal}/%f"}})
    node = cluster["n1"]

    def serve(rows, *operations):
        try:
            cluster.start("--bootstrap")
            for key in rows:
                node.must_request("PUT", f"/kv/t/{key}", 1)
            for operation in operations:
                node.must_request("POST", f"/admin/{operation}")
        finally:
            cluster.stop()

    serve(["old"], "archive/flush", "snapshot")
    shutil.copytree(node.data, root / "image")
    serve(["later"], "archive/flush")
    shutil.rmtree(node.data)
    (root / "image").rename(node.data)
    serve(["since"] * 30, "snapshot")
    min(wal.glob("*.wal")).unlink()
    node.data.rename(root / "files/data")
    return root / "files"


@pytest.fixture(autouse=True)
def _in_a_copy(incident, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(incident, tmp_path / "copy"))


def restore(options):
    return run([BIN / "neumann-admin", "restore", "--data-dir", "data", "--quiet", *options.split()])


def rows():
    with neumann.sync.open("data", node_id="n1") as db:
        return keys(db)


@pytest.mark.parametrize("source", SOURCES)
def test_the_nodes_older_snapshot_is_the_base_and_a_quiet_restore_warns(source):
    ended = restore(f"{source} --until latest")
    assert ended.code == 0 and "aside/" in ended.err
    assert rows() == ["later", "old"]


@pytest.mark.parametrize("source", SOURCES)
def test_a_copy_of_the_newer_snapshot_in_the_repository_is_not_used(source):
    shutil.move("data/raft/snapshots", "repo/snapshots")
    ended = restore(f"{source} --until latest")
    assert ended.code == 0, ended.err
    with neumann.sync.open("data", node_id="n1", protect="repo") as db:
        db.put("t", "new", 1)
    shutil.rmtree("data")
    assert restore("--repo repo --until latest --node-id n1").code == 0
    assert rows() == ["later", "new", "old"]


def test_without_the_nodes_log_a_warning_names_the_end_of_the_archive():
    shutil.copytree("data/raft/snapshots", "repo/snapshots")
    for segment in Path("data/raft/wal").glob("*.wal"):
        segment.unlink()
    [target] = re.findall(r"--until-index \d+", restore("--repo repo --until latest").err)
    assert restore(f"--repo repo {target}").code == 0
    assert rows() == ["later", "old"]


def test_without_an_older_snapshot_the_restore_is_refused():
    shutil.rmtree("data/raft/snapshots")
    ended = restore("--repo repo --until latest")
    assert ended.code == 4 and "rolled back" in ended.err
    assert not list(Path("data").glob("aside/*"))


def test_include_tail_keeps_the_nodes_own_rows():
    ended = restore("--repo repo --until latest --include-tail data")
    assert ended.code == 0, ended.err
    assert rows() == ["old", "since"]
