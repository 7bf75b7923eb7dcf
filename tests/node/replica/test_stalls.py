"""If a leader's disk, apply or flushes stand still, another node takes over, and writes go on.

Three whole nodes run in this process on real disks. The test blocks one of the leader's ways to its disk.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from neumann.config import SnapshotConfig
from neumann.env import Env, File, IoThread
from neumann.env.disk import RealDisk, RealFile
from neumann.env.helper_jobs import RealJobs
from neumann.env.io_thread import RealIoThread
from neumann.errors import NeumannError
from neumann.format.command import ABSENT, encode_put, pack_value, row_key
from neumann.node.node import Node
from neumann.runtime import real_env
from neumann.storage.store.store import COLD
from tests.support.nodes import TIMEOUT_S, Running, configs_of, is_formed, leads, put, start
from tests.support.polling import until

pytestmark = pytest.mark.integration


class Held:
    """The environment of one node, with gates that the test can shut."""

    def __init__(self) -> None:
        self.syncs, self.flushes, self.reads = threading.Event(), asyncio.Event(), threading.Event()
        self.full = False
        self.open_all()

    def open_all(self) -> None:
        self.full = False
        for gate in (self.syncs, self.flushes, self.reads):
            gate.set()

    def env(self) -> Env:
        env = real_env()
        env.disk, env.jobs = _HeldDisk(self), _HeldJobs(self)
        env.io_thread = lambda name: _held_io_thread(name, self)
        return env


class _HeldFile(RealFile):
    """A file whose sync waits for the gate."""

    __slots__ = ("_held",)

    def __init__(self, file: File, held: Held) -> None:
        assert isinstance(file, RealFile)
        super().__init__(file._fd, file._path)
        self._held = held

    def sync(self) -> None:
        self._held.syncs.wait(30)
        super().sync()


class _HeldDisk(RealDisk):
    def __init__(self, held: Held) -> None:
        self._held = held

    def open(self, path: str, *, write: bool = False, create: bool = False) -> File:
        file = super().open(path, write=write, create=create)
        return _HeldFile(file, self._held) if path.endswith(".wal") and write else file

    def free_bytes(self, path: str) -> int:
        return 0 if self._held.full else super().free_bytes(path)


class _HeldJobs(RealJobs):
    def __init__(self, held: Held) -> None:
        super().__init__()
        self._held = held

    async def run(self, function: str, params: Mapping[str, object]) -> dict[str, Any]:
        await self._held.flushes.wait()
        return await super().run(function, params)


def _held_io_thread(name: str, held: Held) -> IoThread:
    io_thread = RealIoThread(name)
    if name == "read":
        submit = io_thread.submit

        def submit_held(work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
            def wait_and_work() -> Any:
                held.reads.wait(30)
                return work()

            submit(wait_and_work, done)

        io_thread.submit = submit_held  # type: ignore[method-assign]
    return io_thread


@asynccontextmanager
async def three_nodes(root: Path) -> AsyncIterator[tuple[list[Running], dict[str, Held]]]:
    """A formed cluster that makes a snapshot every twenty entries and caches nothing."""
    doors: dict[str, Held] = {}
    running = []
    for config in configs_of(root, 3):
        held = doors[config.node.id] = Held()
        settings = replace(
            config,
            snapshot=replace(SnapshotConfig(publish_interval_s=0.0), interval_entries=20),
            store=replace(config.store, cache_bytes_max=0, disk_free_bytes_min=4096),
        )
        running.append(await start(settings, held.env()))
    try:
        await until(lambda: is_formed(running), "three voters")
        yield running, doors
    finally:
        for held in doors.values():
            held.open_all()
        await asyncio.gather(*(one.stop() for one in running))


def _leader(running: list[Running]) -> Node:
    return next(one.node for one in running if leads(one.node))


async def _written(node: Node, command: bytes) -> bool:
    try:
        await node.write(command, timeout_s=1.0)
    except NeumannError:
        return False
    return True


async def _another_leads(running: list[Running], stalled: Node, caplog: pytest.LogCaptureFixture) -> None:
    """Wait until another node leads and takes writes, and check that the old leader gave up because of the
    stall. It may have led again in between, because its log is as good as the others'."""
    others = [one for one in running if one.node is not stalled]
    await until(lambda: any(leads(one.node) for one in others), "another leads")
    assert "election timeouts: handing over leadership" in caplog.text
    async with asyncio.timeout(TIMEOUT_S):  # On a busy machine, one write can time out or lose its leader.
        while not await _written(_leader(others), put("after")):
            await asyncio.sleep(0.01)
            await until(lambda: any(leads(one.node) for one in others), "another leads again")


async def test_a_disk_that_stands_still(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with three_nodes(tmp_path) as (running, doors):
        leader = _leader(running)
        doors[leader.config.node.id].syncs.clear()
        assert await _written(leader, put("during")), "the others are a majority"
        await _another_leads(running, leader, caplog)


async def test_an_apply_that_stands_still(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Bug: the row of a condition was not in memory, and its read never ended. The leader went on leading."""
    async with three_nodes(tmp_path) as (running, doors):
        for number in range(40):
            while not await _written(running[0].node, put(f"{number}")):
                await asyncio.sleep(0.01)
        row = row_key("t", "0")
        await until(lambda: all(one.node.replica.store.peek(row) is COLD for one in running), "in a table")
        await until(lambda: any(leads(one.node) for one in running), "a leader")
        leader = _leader(running)  # only now: a busy machine may have changed it
        doors[leader.config.node.id].reads.clear()
        assert not await _written(leader, encode_put("t", "0", pack_value(1), (ABSENT,)))
        await _another_leads(running, leader, caplog)


async def test_flushes_that_stand_still(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Bug: writes waited for flushes that never ended, and the leader went on leading."""
    async with three_nodes(tmp_path) as (running, doors):
        leader = _leader(running)
        doors[leader.config.node.id].flushes.clear()
        for number in range(1000):
            if not await _written(leader, put(f"{number}")):
                break
        await _another_leads(running, leader, caplog)


async def test_a_full_disk_of_the_leader_alone(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Bug: the leader refused every write, although the others had room."""
    async with three_nodes(tmp_path) as (running, doors):
        leader = _leader(running)
        doors[leader.config.node.id].full = True
        replica = leader.replica
        assert replica is not None
        await until(lambda: replica.space.refusal is not None, "it is full")
        await _another_leads(running, leader, caplog)


async def test_a_slow_leader_continues_leading(tmp_path: Path) -> None:
    """Each write waits for the disk, but none of them as long as the limit."""
    async with three_nodes(tmp_path) as (running, doors):
        leader = _leader(running)
        held = doors[leader.config.node.id]
        held.syncs.clear()
        for number in range(8):
            await _written(leader, put(f"{number}"))
            await asyncio.sleep(0.4)
            held.syncs.set()
            await asyncio.sleep(0.05)
            held.syncs.clear()
        assert leads(leader)
