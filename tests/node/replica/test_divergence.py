"""A replica that differs from the others stops, and stays out after a restart (R5)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from neumann.env.interfaces import DoneCallback
from neumann.errors import Corrupt, StorageFailed, Unavailable
from neumann.format.message import SnapshotOffer
from neumann.node.discovery.decision import Action, Decision
from neumann.node.node import Node
from neumann.node.replica.replica import Replica
from neumann.storage.snapshot import install
from tests.support.nodes import cluster, config_of, leads, one_node, start, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_a_divergence_is_remembered_after_a_restart(tmp_path: Path) -> None:
    """Bug: only the memory held the finding, so after a restart the node served, voted and campaigned
    again."""
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        await write_rows(leading, range(10))
        follower = next(one for one in running if not leads(one.node))
        replica = follower.node.replica
        assert replica is not None
        log_before = sorted((tmp_path / follower.node.config.node.id / "raft/wal").iterdir())
        replica.diverged("snapshot 7 differs from the majority's")
        assert isinstance(await follower.node.failed, Corrupt)
        running.remove(follower)
        await follower.stop()
        back = await start(follower.node.config)
        running.append(back)
        serves, reason, remedy = back.node.serving()
        assert not serves
        assert "snapshot 7 differs" in reason
        assert "rejoin" in remedy
        status = await back.node.status()
        assert status["verdict"] == "DOWN"
        assert "snapshot 7 differs" in status["reason"]
        assert back.node.replica is None
        assert sorted((tmp_path / follower.node.config.node.id / "raft/wal").iterdir()) == log_before


async def test_a_failed_replica_serves_no_reads(tmp_path: Path) -> None:
    """Bug: a replica known to be wrong refused stale gets, but still answered stale scans, lists of tables
    and SQL, and gave out its log and its files."""
    async with one_node(config_of(tmp_path)) as node:
        await write_rows(node, range(10))
        await node.snapshot()
        replica, own = _replica_of(node), _replica_of(node).identity
        log_from: list[Any] = [own.cluster_id, str(own.timeline), 0, replica.wal.base.chain, 1 << 20]
        asked: dict[str, Callable[[], Awaitable[Any]]] = {
            "get": lambda: node.get("t", "00001", stale=True),
            "scan": lambda: node.scan("t", stale=True),
            "tables": lambda: node.tables(stale=True),
            "query": lambda: node.query("select count(*) from t", stale=True),
            "log.read": lambda: node.call("log.read", (*log_from, 0)),
            "log.describe": lambda: node.call("log.describe", ()),
            "segment.find": lambda: node.call("segment.find", (own.cluster_id, str(own.timeline), 1)),
            "snapshot.describe": lambda: node.call("snapshot.describe", ("",)),
            "cluster-info": lambda: node.admin.run("cluster_info"),
        }
        for ask in asked.values():
            await ask()
        behind = [*log_from]
        behind[2:4] = replica.wal.last.index, replica.wal.last.chain
        waiting = asyncio.create_task(node.call("log.read", (*behind, 5.0)))
        scanning = asyncio.create_task(node.scan("t"))
        await asyncio.sleep(0)
        replica.diverged("snapshot 7 differs from the majority's")
        for what, ask in asked.items():
            with pytest.raises(Unavailable, match="snapshot 7 differs"):
                assert what
                assert not await ask()
        for begun in (scanning, waiting):
            with pytest.raises(Unavailable, match="snapshot 7 differs"):
                await begun
        assert (await node.status())["verdict"] == "DOWN"
        assert not node.serving()[0]


async def test_an_unreadable_note_counts_as_a_divergence(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    async with one_node(config) as node:
        await write_rows(node, range(3))
    (tmp_path / "n1/raft/diverged").write_bytes(b"rotten")
    running = await start(config)
    try:
        await until(lambda: "diverged" in running.node.serving()[1], "it says so")
        assert running.node.replica is None
    finally:
        await running.stop()


def _replica_of(node: Node) -> Replica:
    assert node.replica is not None
    return node.replica


def _published(node: Node) -> tuple[list[str], str]:
    return sorted(os.listdir(node.paths.snapshots)), os.readlink(f"{node.paths.snapshots}/latest")


async def _comes_to_rest(replica: Replica) -> None:
    await until(lambda: replica.durability.batch is None, "the log is synced")
    await replica.snapshots.checkpointer.drain()
    await replica.io_threads.io.run(lambda: None)


async def test_a_diverged_replica_publishes_no_snapshot(tmp_path: Path) -> None:
    """Bug: the replica went on after the marker that had shown the difference. It published that marker's
    snapshot, with a wrong state, as the latest, and pruned good ones."""
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        follower = next(one for one in running if not leads(one.node))
        replica, leader = _replica_of(follower.node), _replica_of(leading)
        await write_rows(leading, range(100))
        first = (await leading.snapshot())["index"]
        await until(lambda: replica.snapshots.newest[0] >= first, "it is made here")
        known = replica.snapshots._recent
        for index, made in known.items():
            known[index] = made._replace(digest=b"x" * 32)
        states = leader.peers.states.values()
        await until(lambda: all(s.status and s.status.snapshot_index >= first for s in states), "all have it")
        await write_rows(leading, range(100, 200))
        before = _published(follower.node)
        await leading.snapshot()
        assert isinstance(await follower.node.failed, Corrupt)
        await _comes_to_rest(replica)
        assert _published(follower.node) == before
        assert before[1].startswith(f"{first}-")
        assert replica.manifest.point.index == first


async def test_a_diverged_replica_publishes_no_late_or_queued_snapshot(tmp_path: Path) -> None:
    """The same, first if the majority's digest arrives before the replica has made its own snapshot, and then
    if a snapshot is still waiting to be published when the replica ends."""
    config = config_of(tmp_path)
    async with one_node(config) as node:
        replica = _replica_of(node)
        await write_rows(node, range(100))
        await node.snapshot()
        await write_rows(node, range(100, 200))
        before = _published(node)
        replica.snapshots._reported[replica.raft.last.index + 1] = b"x" * 32
        asked = asyncio.create_task(node.snapshot())
        assert isinstance(await node.failed, Corrupt)
        asked.cancel()
        await _comes_to_rest(replica)
        assert _published(node) == before


async def test_a_queued_snapshot_is_not_published_after_a_failure(tmp_path: Path) -> None:
    """Bug: snapshots that were queued in the publishing lane were still published after the replica had
    failed."""
    async with one_node(config_of(tmp_path)) as node:
        replica = _replica_of(node)
        await write_rows(node, range(100))
        before, io_thread = _published(node), replica.io_threads.io

        def ends(work: Callable[[], Any], done: DoneCallback) -> None:
            replica.fail(StorageFailed("the disk of the log is gone"))
            io_thread.submit(work, done)

        with patch.object(replica.snapshots, "_io_thread", SimpleNamespace(submit=ends)):
            asked = asyncio.create_task(node.snapshot())
            assert isinstance(await node.failed, StorageFailed)
        asked.cancel()
        await _comes_to_rest(replica)
        assert _published(node) == before


async def test_a_failed_replica_stops_its_scrub(tmp_path: Path) -> None:
    """Bug: the scrub ran on until the node was stopped. A scrub can drop damaged files or set them aside."""
    config = config_of(tmp_path)
    config = replace(config, store=replace(config.store, scrub_bytes_per_s=1))
    async with one_node(config) as node:
        replica = _replica_of(node)
        await write_rows(node, range(100))
        await node.snapshot()
        replica.scrub.request()
        await until(lambda: bool(replica.scrub.progress.scope), "a pass is under way")
        replica.diverged("snapshot 7 differs from the majority's")
        await until(lambda: not replica.scrub.progress.running, "it has ended")


async def test_an_install_does_not_replace_a_diverged_replica(tmp_path: Path) -> None:
    """Bug: an install was under way when the replica was found to differ. It replaced the state of that
    replica with the leader's, and the node served it, although nobody had decided that."""
    async with cluster(tmp_path) as running:
        leading = next(one.node for one in running if leads(one.node))
        follower = next(one.node for one in running if not leads(one.node))
        replica, fetch = _replica_of(follower), install.fetch
        with patch.object(replica.peers, "on_message"):  # it gets no new frames
            await write_rows(leading, range(10))
            made = await leading.snapshot()
            published = _replica_of(leading).snapshots.published
            assert published is not None
            assert published.snapshot_id == made["id"]
            point, term = published.point, _replica_of(leading).raft.term
            offer = SnapshotOffer(term, point.index, point.term, point.chain, 1)

            async def ends(*given: Any, **options: Any) -> install.FetchedSnapshot:
                fetched = await fetch(*given, **options)
                replica.diverged("snapshot 7 differs from the majority's")
                return fetched

            with patch.object(install, "fetch", ends):
                await follower.life_cycle.installer._install(replica, leading.config.node.id, offer)
        await follower.life_cycle.starter.close_and_wait(
            replica, Decision(Action.WAIT, "peers serve another timeline")
        )
        assert follower.replica is replica
        assert isinstance(await follower.failed, Corrupt)
        assert replica.manifest.point.index == 0
        assert "snapshot 7 differs" in follower.serving()[1]
