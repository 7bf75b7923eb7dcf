"""A start: a node does not trust what comes from the network, nor that its directory is one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest

from neumann.backup.data_directory import adopt
from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.env.disk import RealDisk
from neumann.errors import RefusedByState, StorageFailed
from neumann.format.names import Paths
from neumann.node.node import Node
from neumann.runtime import real_env
from neumann.storage.snapshot.publish import list_published
from tests.sim.disk import SimDisk
from tests.support.histories import Cluster, copy_tree
from tests.support.nodes import config_of, configs_of, one_node, start
from tests.support.polling import until


async def test_a_truncated_report_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a shortened answer ended the node that had asked."""
    first, second = configs_of(tmp_path, 2)
    probed = await start(first)
    try:
        formation = probed.node.host.formation
        report = probed.node.life_cycle.peer_watch.who()
        monkeypatch.setattr(formation, "who", lambda *_, **__: report | {"data": ["1-51d0c3a29f5b7e11"]})
        probing = await start(second)
        try:
            assert "waiting for a response from n1" in probing.node.serving()[1]
        finally:
            await probing.stop()
    finally:
        await probed.stop()


async def test_a_joining_node_keeps_nothing_of_an_interrupted_formation(tmp_path: Path) -> None:
    """Bug: an interrupted formation had published an empty snapshot, of a cluster that never existed.
    `latest` still pointed to it after the node had joined another cluster. The node took it for its own, and
    did not count its own snapshots as published."""
    first, second = configs_of(tmp_path, 2)
    paths, disk = Paths(second.node.data_dir), RealDisk()
    disk.make_dirs(paths.root)
    never = adopt.empty_base("n2", second.node.listen, b"s" * 16, 1, b"X" * 16, 7, 4096)
    adopt.write_member(disk, paths, never, "n2", b"s" * 16, 256 * 1024, 0)
    disk.unlink(paths.vote)
    running = [await start(first), await start(second)]
    try:
        await until(lambda: all(one.node.serving()[0] for one in running), "n2 has joined")
        leader, joiner = (one.node.replica for one in running)
        assert leader is not None
        assert joiner is not None
        [published] = list_published(disk, paths.snapshots)
        assert published.manifest is not None
        assert published.manifest.history == leader.manifest.history
        assert joiner.snapshots.published == published.manifest
    finally:
        await asyncio.gather(*(one.stop() for one in running))


def test_a_repeated_formation_survives_a_power_failure() -> None:
    """Bug: the first try made raft/ and failed before that name was durable. The second one found the
    directory and did not sync its name, so a power failure could take the whole log."""
    paths = Paths("/data")
    first = adopt.empty_base("n1", "n1:7878", b"s" * 16, 1, b"X" * 16, 7, 4096)
    for seed in range(8):
        disk = SimDisk()
        disk.make_dirs(paths.root)
        disk.fail_sync(paths.wal)
        with pytest.raises(StorageFailed):
            adopt.write_member(disk, paths, first, "n1", b"s" * 16, 256 * 1024, 0)
        adopt.write_member(disk, paths, first, "n1", b"s" * 16, 256 * 1024, 0)
        assert disk.crash(Random(seed)).exists(paths.vote)


@pytest.mark.parametrize(("is_link", "name"), [(False, "n1"), (True, "n1"), (False, "")])
async def test_a_data_directory_that_is_none(tmp_path: Path, is_link: bool, name: str) -> None:
    """Bug: it said "lock: Not a directory", with the exit code after which systemd starts a node again."""
    root = tmp_path / "data"
    directory = root / name
    if name:
        root.mkdir()
    if is_link:
        directory.symlink_to(tmp_path / "gone")
    else:
        directory.write_text("")
    with pytest.raises(RefusedByState, match=r"is not a directory: .*; name a directory"):
        await Node.start(config_of(root), real_env(), bootstrap=True)


async def test_a_node_with_only_a_log_sets_it_aside_when_it_joins(tmp_path: Path) -> None:
    """Bug: an empty peer bootstrapped the cluster, and the join deleted the only copy of the old log."""
    first, second = configs_of(tmp_path, 2)
    old = Cluster.fresh(RealDisk(), str(tmp_path / "old"))
    old.put("a", 1)
    paths = Paths(second.node.data_dir)
    copy_tree(old.disk, old.paths.wal, paths.wal)
    await init_cluster(real_env(), InitRequest(first.node.data_dir, "n1", first.node.listen))
    joining = await start(second)
    try:
        async with one_node(first):
            await until(lambda: joining.node.replica is not None, "it has joined")
    finally:
        await joining.stop()
    (kept,) = Path(paths.aside).rglob("*.wal")
    assert kept.read_bytes() == Path(old.log.segments()[0].path).read_bytes()
