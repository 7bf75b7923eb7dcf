"""If a leader's syncs, applying or flushes stall, another node takes over, and writes continue.

A stall is work that makes no progress for ten election timeouts, which is 1.5 seconds here. Three real nodes
run in this process. Each has `Gates`, with which a test blocks one kind of the leader's I/O.
"""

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


class Gates:
    """Controls the I/O of one node. Clearing an event blocks that kind of work, and setting it resumes it.

    Attributes:
        syncs: Syncs of the log.
        flushes: Jobs of the helper process, which writes the table files.
        reads: The I/O thread that reads rows.
        full: Whether the disk reports that no space is free.
    """

    def __init__(self) -> None:
        self.syncs = threading.Event()
        self.flushes = asyncio.Event()
        self.reads = threading.Event()
        self.full = False
        self.open_all()

    def open_all(self) -> None:
        self.full = False
        for gate in (self.syncs, self.flushes, self.reads):
            gate.set()

    def env(self) -> Env:
        """Return real OS interfaces that obey these gates."""
        env = real_env()
        env.disk, env.jobs = _HeldDisk(self), _HeldJobs(self)
        env.io_thread = lambda name: _held_io_thread(name, self)
        return env


class _HeldFile(RealFile):
    """A file whose sync waits for the gate."""

    __slots__ = ("_gates",)

    def __init__(self, file: File, gates: Gates) -> None:
        assert isinstance(file, RealFile)
        super().__init__(file._fd, file._path)
        self._gates = gates

    def sync(self) -> None:
        self._gates.syncs.wait(30)
        super().sync()


class _HeldDisk(RealDisk):
    def __init__(self, gates: Gates) -> None:
        self._gates = gates

    def open(self, path: str, *, write: bool = False, create: bool = False) -> File:
        file = super().open(path, write=write, create=create)
        return _HeldFile(file, self._gates) if path.endswith(".wal") and write else file

    def free_bytes(self, path: str) -> int:
        return 0 if self._gates.full else super().free_bytes(path)


class _HeldJobs(RealJobs):
    def __init__(self, gates: Gates) -> None:
        super().__init__()
        self._gates = gates

    async def run(self, function: str, params: Mapping[str, object]) -> dict[str, Any]:
        await self._gates.flushes.wait()
        return await super().run(function, params)


def _held_io_thread(name: str, gates: Gates) -> IoThread:
    io_thread = RealIoThread(name)
    if name == "read":
        submit = io_thread.submit

        def submit_held(work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
            def wait_and_work() -> Any:
                gates.reads.wait(30)
                return work()

            submit(wait_and_work, done)

        io_thread.submit = submit_held  # type: ignore[method-assign]
    return io_thread


@asynccontextmanager
async def three_nodes(root: Path) -> AsyncIterator[tuple[list[Running], dict[str, Gates]]]:
    """Yield a cluster with a snapshot every 20 entries and no cache, and its gates by node id."""
    gates_of: dict[str, Gates] = {}
    running = []
    for config in configs_of(root, 3):
        gates = gates_of[config.node.id] = Gates()
        settings = replace(
            config,
            snapshot=replace(SnapshotConfig(publish_interval_s=0.0), interval_entries=20),
            store=replace(config.store, cache_bytes_max=0, disk_free_bytes_min=4096),
        )
        running.append(await start(settings, gates.env()))
    try:
        await until(lambda: is_formed(running), "three voters")
        yield running, gates_of
    finally:
        for gates in gates_of.values():
            gates.open_all()
        await asyncio.gather(*(member.stop() for member in running))


def _leader(running: list[Running]) -> Node:
    return next(member.node for member in running if leads(member.node))


async def _try_write(node: Node, command: bytes) -> bool:
    """Return whether the write succeeds within a second."""
    try:
        await node.write(command, timeout_s=1.0)
    except NeumannError:
        return False
    return True


async def _expect_handover(running: list[Running], stalled: Node, caplog: pytest.LogCaptureFixture) -> None:
    """Wait until another node leads and takes writes, and check that the old one resigned for a stall.

    The old leader may have led again in between, because its log is as good as the others'.
    """
    others = [member for member in running if member.node is not stalled]
    await until(lambda: any(leads(member.node) for member in others), "another leads")
    assert "election timeouts: handing over leadership" in caplog.text
    async with asyncio.timeout(TIMEOUT_S):  # On a busy machine, one write can time out or lose its leader.
        while not await _try_write(_leader(others), put("after")):
            await asyncio.sleep(0.01)
            await until(lambda: any(leads(member.node) for member in others), "another leads again")


async def test_a_leader_whose_syncs_stall_hands_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with three_nodes(tmp_path) as (running, gates_of):
        leader = _leader(running)
        gates_of[leader.config.node.id].syncs.clear()

        assert await _try_write(leader, put("during")), "the others are a majority"
        await _expect_handover(running, leader, caplog)


async def test_a_leader_whose_applying_stalls_hands_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Bug: the row of a condition was not in memory, and its read never ended. The leader kept leading."""
    async with three_nodes(tmp_path) as (running, gates_of):
        # Write enough for a snapshot, which moves the row out of memory.
        for number in range(40):
            while not await _try_write(running[0].node, put(f"{number}")):
                await asyncio.sleep(0.01)
        row = row_key("t", "0")
        await until(
            lambda: all(member.node.replica.store.peek(row) is COLD for member in running), "in a table"
        )
        await until(lambda: any(leads(member.node) for member in running), "a leader")
        leader = _leader(running)  # On a busy machine, it may have changed until now.

        # A conditional write needs that row from the disk.
        gates_of[leader.config.node.id].reads.clear()
        assert not await _try_write(leader, encode_put("t", "0", pack_value(1), (ABSENT,)))

        await _expect_handover(running, leader, caplog)


@pytest.mark.release
async def test_a_leader_whose_flushes_stall_hands_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Bug: writes waited for flushes that never ended, and the leader kept leading."""
    async with three_nodes(tmp_path) as (running, gates_of):
        leader = _leader(running)
        gates_of[leader.config.node.id].flushes.clear()

        # Write until the backlog of flushes holds a write back.
        for number in range(1000):
            if not await _try_write(leader, put(f"{number}")):
                break

        await _expect_handover(running, leader, caplog)


async def test_a_full_disk_of_the_leader_alone(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Bug: the leader refused every write, although the others had space."""
    async with three_nodes(tmp_path) as (running, gates_of):
        leader = _leader(running)
        gates_of[leader.config.node.id].full = True
        replica = leader.replica
        assert replica is not None
        await until(lambda: replica.space.refusal is not None, "it is full")

        await _expect_handover(running, leader, caplog)


async def test_a_slow_leader_continues_leading(tmp_path: Path) -> None:
    """Each sync waits 0.4 seconds, which is slow, but less than a stall."""
    async with three_nodes(tmp_path) as (running, gates_of):
        leader = _leader(running)
        gates = gates_of[leader.config.node.id]
        gates.syncs.clear()

        for number in range(8):
            await _try_write(leader, put(f"{number}"))
            await asyncio.sleep(0.4)
            gates.syncs.set()
            await asyncio.sleep(0.05)
            gates.syncs.clear()

        assert leads(leader)
