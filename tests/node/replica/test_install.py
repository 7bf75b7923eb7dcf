"""When a node installs the leader's snapshot in place of its own state, and when it must not.

A follower that is too far behind gets a `SnapshotOffer`, and a joining node asks for a snapshot. Several
tests use a single node, and offer it its own snapshot with `host.needs_snapshot`. `Node.serving()` returns
(is serving, reason, remedy). Rule numbers refer to docs/internals/architecture.md.
"""

import asyncio
import errno
import shutil
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from neumann.env.disk import RealDisk
from neumann.format.message import SnapshotOffer
from neumann.node.lifecycle import installing
from neumann.node.lifecycle.starter import AfterAttempt
from neumann.node.node import Node
from neumann.runtime import real_env
from neumann.storage.snapshot import transfer
from neumann.storage.snapshot.publish import list_published
from tests.support.nodes import config_of, configs_of, keys_of, leads, one_node, start, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_a_snapshot_older_than_the_log_is_not_installed(tmp_path: Path) -> None:
    """Bug 30: while a snapshot was fetched, another leader could replicate entries beyond it. The install
    then threw away acknowledged entries."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(50))
        snapshot = await node.snapshot()
        await write_rows(node, range(50, 100))
        replica = node.replica
        assert replica is not None
        point = replica.manifest.point
        assert point.index == snapshot["index"]

        node.host.needs_snapshot("n1", SnapshotOffer(replica.raft.term, *point, round=1))
        await until(lambda: not node.host.is_installing, "the install has ended")
        await until(lambda: node.replica is not None and node.replica.leads, "it leads again")

        assert len(await keys_of(node)) == 100


async def test_a_joining_node_waits_for_a_snapshot_that_is_gone(tmp_path: Path) -> None:
    """Bug: a joining node stopped if the snapshot that it fetched was pruned, or deleted by a user."""
    first, second = configs_of(tmp_path, 2)
    joining = await start(second)

    def is_refused() -> bool:
        shutil.rmtree(tmp_path / "n1/raft/snapshots", ignore_errors=True)  # the leader may link files again
        return "could not be fetched" in joining.node.serving()[1]

    try:
        leading = await start(first)
        try:
            await until(lambda: leads(leading.node), "n1 leads")
            await until(is_refused, "n2 has asked for one")
            assert not joining.node.failed.done()

            await leading.node.snapshot()
            await until(lambda: joining.node.replica is not None, "n2 has joined")
        finally:
            await leading.stop()
    finally:
        await joining.stop()


async def test_a_joining_node_never_gets_a_snapshot_that_a_user_put_there(tmp_path: Path) -> None:
    """Bug: the leader gave out the newest snapshot in its directory, even a copy from another cluster. The
    joining node then became a member of that cluster."""
    other = config_of(tmp_path / "other")
    # Another cluster has a snapshot with a higher index.
    async with one_node(other) as node:
        await write_rows(node, range(200))
        foreign = await node.snapshot()

    first, second = configs_of(tmp_path, 2)
    joining, leading = await start(second), await start(first)
    try:
        await until(lambda: joining.node.replica is not None, "n2 has joined")

        # n2 loses its disk, and a user copies the foreign snapshot into the leader's directory.
        await joining.stop()
        shutil.rmtree(tmp_path / "n2")
        copied = tmp_path / "n1/raft/snapshots/copied"
        shutil.copytree(tmp_path / f"other/n1/raft/snapshots/{foreign['id']}", copied)
        joining = await start(second)
        await until(lambda: joining.node.replica is not None, "n2 has joined again")

        assert leading.node.replica is not None
        assert joining.node.replica is not None
        assert joining.node.replica.manifest.history == leading.node.replica.manifest.history
    finally:
        await joining.stop()
        await leading.stop()


async def test_a_requested_snapshot_is_kept_after_an_install(tmp_path: Path) -> None:
    """Bug: a member that had installed a requested snapshot pruned it like any other one, although the
    response to the request named this member as a holder.
    """
    configs = [
        replace(config, snapshot=replace(config.snapshot, keep_newest=1, keep_age_min_s=0.0))
        for config in configs_of(tmp_path, 3)
    ]
    running = [await start(config) for config in configs]
    try:
        await until(lambda: all(member.node.replica is not None for member in running), "all are members")
        await write_rows(running[0].node, range(50))
        requested = await running[0].node.snapshot()

        # n3 loses its disk, and installs the requested snapshot.
        await running[2].stop()
        shutil.rmtree(tmp_path / "n3")
        running[2] = await start(configs[2])
        joining = running[2].node
        await until(lambda: joining.replica is not None, "n3 has joined again")

        # With `keep_newest=1`, the next snapshot would displace an ordinary one.
        later = await running[0].node.snapshot()
        await until(
            lambda: _newest_snapshot_index(joining) >= later["index"], "n3 has published it and pruned"
        )
        kept = [published.id for published in list_published(joining.env.disk, joining.paths.snapshots)]
        assert kept == [later["id"], requested["id"]]
    finally:
        for member in running:
            await member.stop()


def _newest_snapshot_index(node: Node) -> int:
    return node.replica.snapshots.newest[0] if node.replica is not None else 0


class _NoScratch(RealDisk):
    """A disk without space in scratch/, where a fetched snapshot is assembled. It counts its refusals."""

    refused = 0

    def make_dirs(self, path: str) -> None:
        if "/scratch/" in path:
            self.refused += 1
            raise OSError(errno.ENOSPC, "No space left on device", path)
        super().make_dirs(path)


async def test_a_member_without_space_for_a_snapshot_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: a full disk while a snapshot was fetched stopped the running follower (R9)."""
    monkeypatch.setattr(installing, "_INSTALL_AGAIN_S", 0.2)
    env = real_env()
    env.disk = disk = _NoScratch()
    async with one_node(config_of(tmp_path), env) as node:
        await write_rows(node, range(10))
        await node.snapshot()

        replica = node.replica
        assert replica is not None

        # The first attempt fails.
        offer = SnapshotOffer(replica.raft.term, *replica.manifest.point, round=1)
        node.host.needs_snapshot("n1", offer)
        await until(lambda: disk.refused > 0, "the disk has refused the snapshot")
        began_s = time.monotonic()

        def is_tried_again() -> bool:
            node.host.needs_snapshot("n1", offer)
            return disk.refused > 1

        await until(is_tried_again, "it tries again")
        assert time.monotonic() - began_s >= 0.15, "it waits for about _INSTALL_AGAIN_S first"
        assert not node.failed.done()
        assert len(await keys_of(node)) == 10


def _bad_sector(*_: object) -> dict[str, Any]:
    raise OSError(errno.EIO, "it can't be read now")


async def test_a_member_continues_when_the_leader_can_not_read_its_own_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: a bad sector on the leader's disk stopped the follower that fetched the snapshot."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(10))
        await node.snapshot()
        replica = node.replica
        assert replica is not None

        monkeypatch.setattr(transfer, "describe", _bad_sector)
        offer = SnapshotOffer(replica.raft.term, *replica.manifest.point, round=1)
        node.host.needs_snapshot("n1", offer)
        await until(lambda: not node.host.is_installing, "the install has ended")

        assert len(await keys_of(node)) == 10
        assert not node.failed.done()


async def test_a_joining_node_waits_while_the_leader_can_not_read_its_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: a bad sector on the leader's disk stopped a joining node."""
    first, second = configs_of(tmp_path, 2)
    leading = await start(first)
    try:
        with monkeypatch.context() as patched:
            patched.setattr(transfer, "describe", _bad_sector)
            joining = await start(second)
            try:
                await until(lambda: "can't be read now" in joining.node.serving()[1], "n2 reports the error")
                assert not joining.node.failed.done()

                patched.undo()
                await until(lambda: joining.node.replica is not None, "n2 has joined")
            finally:
                await joining.stop()
    finally:
        await leading.stop()


async def test_only_one_loop_opens_the_replica_after_an_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: the install began to probe the peers although another loop already did. Both then opened the
    replica.
    """
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(10))
        await node.snapshot()
        host, replica = node.host, node.replica
        assert replica is not None
        starter = node.life_cycle.starter
        open_replica = starter.open_replica

        async def postpone_once() -> AfterAttempt:
            monkeypatch.setattr(starter, "open_replica", open_replica)
            return AfterAttempt.RETRY

        # The node installs its own snapshot, and its first attempt to reopen the replica is postponed.
        monkeypatch.setattr(starter, "open_replica", postpone_once)
        monkeypatch.setattr(replica, "holds", lambda _: False)
        host.needs_snapshot("n1", SnapshotOffer(replica.raft.term, *replica.manifest.point, round=1))
        await until(lambda: not host.is_installing, "the install has ended")

        # A second start of the probing must not add a loop.
        starter.start_probing()
        probing_tasks = [
            task for task in asyncio.all_tasks() if "_probe_until_running" in repr(task.get_coro())
        ]
        assert len(probing_tasks) == 1

        await until(lambda: leads(node), "it leads again")
        assert len(await keys_of(node)) == 10
