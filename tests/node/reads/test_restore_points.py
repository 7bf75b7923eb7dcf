"""A node lists the restore points in its log. It reads each sealed segment once, and blocks no other reader
of the log."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from neumann.env import File
from neumann.env.disk import RealDisk
from neumann.errors import Unavailable
from neumann.node.node import Node
from neumann.runtime import real_env
from tests.support.nodes import config_of, one_node, put
from tests.support.polling import until

pytestmark = pytest.mark.integration


class _Watched(RealDisk):
    """A disk that notes in `read` which segments were opened for reading. While `held`, opening waits."""

    def __init__(self) -> None:
        self.read: list[str] = []
        self.goes_on = threading.Event()
        self.goes_on.set()

    @contextmanager
    def held(self) -> Iterator[None]:
        self.goes_on.clear()
        try:
            yield
        finally:
            self.goes_on.set()

    def open(self, path: str, *, write: bool = False, create: bool = False) -> File:
        if path.endswith(".wal") and not write:
            self.read.append(path)
            self.goes_on.wait()
        return super().open(path, write=write, create=create)


async def _name_points(node: Node, *names: str) -> None:
    """Make as many sealed segments with one restore point each, and an open one with another."""
    for name in names:
        await node.restore_point(name)
        await node.snapshot()
    await node.restore_point("last")


def _names(listed: dict[str, list[dict[str, str]]]) -> list[str]:
    return [point["name"] for point in listed["restore_points"]]


async def test_a_sealed_segment_is_read_once(tmp_path: Path) -> None:
    """Bug: each listing read the whole log again. While the archive is out of reach, the log can have many
    GiB."""
    env = real_env()
    env.disk = disk = _Watched()
    async with one_node(config_of(tmp_path), env) as node:
        await _name_points(node, "a", "b")
        replica = node.replica
        assert replica is not None
        await until(lambda: all(s.sealed for s in replica.wal.segments()[:-1]), "the last one's seal")
        sealed = {segment.path for segment in replica.wal.segments() if segment.sealed}
        disk.read.clear()
        assert _names(await node.admin.run("restore_points")) == ["a", "b", "last"]
        assert len(sealed) >= 2
        assert sealed == set(disk.read)
        disk.read.clear()
        await node.restore_point("later")
        assert _names(await node.admin.run("restore_points")) == ["a", "b", "last", "later"]
        assert disk.read
        assert not sealed & set(disk.read)


async def test_wal_receive_does_not_wait_for_a_listing(tmp_path: Path) -> None:
    """Bug: wal-receive had to wait until a listing had read the whole log."""
    env = real_env()
    env.disk = disk = _Watched()
    async with one_node(config_of(tmp_path), env) as node:
        replica = node.replica
        assert replica is not None
        await _name_points(node, "a")
        disk.read.clear()
        with disk.held():
            listing = asyncio.create_task(node.admin.run("restore_points"))
            await until(lambda: bool(disk.read), "it reads")
            before = replica.raft.last
            await node.write(put("x"))
            identity = replica.identity
            params = [identity.cluster_id, str(identity.timeline), before.index, before.chain, 1 << 20, 0.0]
            async with asyncio.timeout(5):
                reached, _, data = await node.call("log.read", params)
            assert reached > before.index
            assert data
        assert _names(await listing) == ["a", "last"]


async def test_a_node_can_stop_during_a_listing(tmp_path: Path) -> None:
    """Otherwise the node would wait until the whole log is read, or the listing would wait for a closed
    lane."""
    env = real_env()
    env.disk = disk = _Watched()
    async with one_node(config_of(tmp_path), env) as node:
        await _name_points(node, "a", "b")
        disk.read.clear()
        with disk.held():
            listing = asyncio.create_task(node.admin.run("restore_points"))
            await until(lambda: bool(disk.read), "it reads")
            ending = asyncio.create_task(asyncio.to_thread(node._restore_points.close))
            await until(lambda: node._restore_points._closed, "it ends")
        with pytest.raises(Unavailable, match="stopping"):
            await listing
        await ending
        assert len(disk.read) == 1


async def test_a_listing_skips_a_segment_that_is_being_created(tmp_path: Path) -> None:
    """Bug: the next segment has no header for an instant, and a listing reported it as corrupt."""
    created, may_continue = threading.Event(), threading.Event()

    class Slow(RealDisk):
        is_slow = False

        def open(self, path: str, *, write: bool = False, create: bool = False) -> File:
            file = super().open(path, write=write, create=create)
            if self.is_slow and create and path.endswith(".wal"):
                created.set()
                may_continue.wait()
            return file

    env = real_env()
    env.disk = disk = Slow()
    async with one_node(config_of(tmp_path), env) as node:
        await node.restore_point("a")
        disk.is_slow = True
        naming = asyncio.create_task(node.restore_point("b"))
        try:
            await until(created.is_set, "the next segment is created")
            assert _names(await node.admin.run("restore_points")) == ["a"]
        finally:
            may_continue.set()
            await naming
        assert _names(await node.admin.run("restore_points")) == ["a", "b"]
