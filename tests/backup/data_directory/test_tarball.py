"""init-cluster adopts a tarball that `tar -C /var/lib/neumann/` has unpacked inside the data directory."""

from __future__ import annotations

import asyncio
import itertools
import random
from pathlib import Path

import pytest

from neumann.backup.restore.init_cluster import InitOutcome, InitRequest, init_cluster
from neumann.env.disk import RealDisk
from neumann.env.files import write_new
from neumann.errors import Corrupt, NotFound, RefusedByState
from neumann.format import names
from tests.sim.disk import SimCrash, SimDisk
from tests.support.bits import flip
from tests.support.histories import SEGMENT_BYTES, Cluster, copy_tree, make_env, rows_in

DISK = RealDisk()
ROWS = {("t", "a"), ("t", "b")}


def begin(root, env=None, **options):
    request = InitRequest(root, "n9", "h9:7878", segment_bytes=SEGMENT_BYTES, **options)
    return asyncio.run(init_cluster(env or make_env(DISK), request))


def unpack(disk, base, parts=("raft/snapshots", "store")):
    """Returns a data directory with the tarball of a cluster that has two snapshots, and their manifests."""
    cluster, root, manifests = Cluster.fresh(disk, str(base), 1), f"{base}/new", []
    for key in "ab":
        cluster.put(key, 1)
        manifests.append(cluster.snapshot())
    for part in parts:
        copy_tree(disk, f"{cluster.root}/{part}", f"{root}/var/lib/neumann/{part}")
    disk.make_dirs(f"{root}/etc/neumann")
    write_new(disk, f"{root}/etc/neumann/config.toml", b'[node]\nid = "n1"')
    return root, manifests


def refusal(root, error, **options):
    def files():
        return {path: path.read_bytes() if path.is_file() else None for path in Path(root).rglob("*")}

    before = files()
    with pytest.raises(error) as refused:
        begin(root, **options)
    assert files() == before
    return refused.value


@pytest.mark.parametrize("parts", [("raft/snapshots", "store"), ("raft/snapshots",)])
def test_it_is_adopted_without_its_configuration(tmp_path, parts):
    root, _ = unpack(DISK, tmp_path, parts)
    Path(root, "lost+found").mkdir()
    report = begin(root)
    assert set(rows_in(DISK, root)) == ROWS
    assert report.base.configuration.voters == ("n9",)
    assert Path(root, "aside", report.adopted.aside_id, "etc/neumann/config.toml").exists()
    assert begin(root).outcome is InitOutcome.ALREADY


@pytest.mark.parametrize(
    "other", ["notes", "var/log/x", "etc/passwd", "raft/vote", "var/lib/neumann/raft/vote"]
)
def test_it_is_refused_beside_other_files(tmp_path, other):
    root, _ = unpack(DISK, tmp_path)
    Path(root, other).parent.mkdir(exist_ok=True)
    Path(root, other).write_text("x")
    assert refusal(root, RefusedByState).detail["reason"] == "nested_backup"


def test_wrong_options_change_nothing(tmp_path):
    root, _ = unpack(DISK, tmp_path)
    refusal(root, RefusedByState, new_timeline=True)
    refusal(root, NotFound, snapshot_id="77-7")


def test_a_tarball_without_data_does_not_become_an_empty_cluster(tmp_path):
    (tmp_path / "var/lib/neumann/raft/snapshots").mkdir(parents=True)
    refusal(str(tmp_path), NotFound)


def test_only_the_operator_goes_back_from_a_damaged_snapshot(tmp_path):
    root, (older, newest) = unpack(DISK, tmp_path)
    copies = list(Path(root).rglob(names.table_name(newest.tables[0].digest)))
    for copy in copies:
        flip(copy, 20)
    refusal(root, Corrupt)
    for copy in copies:
        copy.unlink()
    assert f"--data-dir {root} --snapshot {older.snapshot_id}" in refusal(root, Corrupt).remedy
    begin(root, snapshot_id=older.snapshot_id)
    assert set(rows_in(DISK, root)) == {("t", "a")}


def sync_tree(disk, directory):
    disk.sync_dir(directory)
    for name in disk.list(directory):
        if disk.stat(f"{directory}/{name}").is_directory:
            sync_tree(disk, f"{directory}/{name}")


@pytest.mark.integration
def test_the_command_can_be_repeated_after_a_crash_at_any_step():
    model = SimDisk()
    root, _ = unpack(model, "/site")
    sync_tree(model, root)
    for step in itertools.count():
        disk = model.fork()
        disk.crash_at = disk.operations + step
        try:
            begin(root, make_env(disk))
            break
        except SimCrash:
            disk = disk.crash(random.Random(step))
        disk.crash_at = None
        assert len(begin(root, make_env(disk)).base.history.records) == 2
        assert set(rows_in(disk, root)) == ROWS
        assert not any(map(names.is_foreign, disk.list(root)))
    assert step > 20
