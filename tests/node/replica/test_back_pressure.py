"""[raft] proposal_bytes_max limits what waits for an answer. A request above the limit is refused at once."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from neumann.config import Config
from neumann.errors import BackPressure, BadInput
from neumann.format.command import row_key
from neumann.format.limits import FRAME_BODY_BYTES_MAX
from neumann.node.node import Node
from neumann.node.replica.applier import Applier
from neumann.node.replica.responses import FutureSink
from neumann.storage.store.store import COLD
from tests.support.nodes import cluster, config_of, leads, one_node, put
from tests.support.polling import until

LIMIT = 20_000


class Stalled:
    """While it is on, nothing is applied, so committed writes get no answer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_on = False
        run = Applier._run

        def stop_or_run(applier: Applier) -> None:
            if not self.is_on:
                run(applier)

        monkeypatch.setattr(Applier, "_run", stop_or_run)

    def end(self, node: Node) -> None:
        """Apply again."""
        self.is_on = False
        assert node.replica is not None
        node.replica.applier.wake()


@pytest.fixture
def stalled(monkeypatch: pytest.MonkeyPatch) -> Iterator[Stalled]:
    yield Stalled(monkeypatch)


def limited(config: Config) -> Config:
    return replace(config, raft=replace(config.raft, proposal_bytes_max=LIMIT))


def send(node: Node, count: int, size: int = 100) -> list[asyncio.Future[object]]:
    """Submit writes as connections do."""
    sinks = [FutureSink() for _ in range(count)]
    for number, sink in enumerate(sinks):
        node.submit_writes(sink, (0,), (put(f"{number:05d}", "x" * size),))
    return [sink.future for sink in sinks]


async def refused_of(waiting: list[asyncio.Future[object]]) -> int:
    """The number of refused requests; all have the same error."""
    errors = [one.exception() for one in waiting if one.done()]
    assert all(isinstance(error, BackPressure) for error in errors)
    return len(errors)


async def test_committed_writes_count_until_they_are_applied(tmp_path: Path, stalled: Stalled) -> None:
    """Bug: only queued writes counted. With a slow apply, a leader framed and held any number of writes."""
    async with one_node(limited(config_of(tmp_path))) as node:
        stalled.is_on = True
        waiting: list[asyncio.Future[object]] = []
        for _ in range(40):
            waiting += send(node, 5)
            await asyncio.sleep(0.005)
        assert node.replica is not None
        assert len(node.replica.proposer.pending) > 1, "some are framed"
        refused = await refused_of(waiting)
        assert 100 < refused < 190
        stalled.end(node)
        ended = await asyncio.gather(*waiting, return_exceptions=True)
        assert sum(isinstance(end, tuple) for end in ended) == 200 - refused
        assert all(isinstance(end, tuple) for end in await asyncio.gather(*send(node, 20))), "there is room"
        assert node.replica.proposer._unanswered_bytes == 0


async def test_a_single_write_above_the_limit_is_taken(tmp_path: Path) -> None:
    """Otherwise its client would hear "try again" for ever."""
    async with one_node(limited(config_of(tmp_path))) as node:
        [written] = send(node, 1, size=10 * LIMIT)
        await written


async def test_a_single_read_above_the_limit_is_taken(tmp_path: Path) -> None:
    """Bug: a read of very many rows was refused for ever, although nothing else was waiting."""
    async with one_node(limited(config_of(tmp_path))) as node:
        sink = FutureSink()
        node.submit_gets(sink, range(LIMIT), [row_key("t", "a")] * LIMIT, stale=False)
        assert await sink.future is None
        assert node.replica is not None
        assert node.replica.reader._waiting_bytes == 0


@pytest.mark.integration
async def test_a_run_that_needs_two_frames_is_counted_once(tmp_path: Path) -> None:
    """Bug: the first frame released the bytes of the whole run, so the count fell below zero."""
    commands = [put(str(number), "x" * 900_000) for number in range(20)]
    assert sum(map(len, commands)) > FRAME_BODY_BYTES_MAX

    async with one_node(config_of(tmp_path)) as node:
        node.submit_writes(FutureSink(), range(len(commands)), commands)
        await node.write(put("last"))

        assert node.replica is not None
        assert node.replica.proposer._unanswered_bytes == 0


async def test_bad_commands_leave_nothing_behind(tmp_path: Path) -> None:
    async with one_node(limited(config_of(tmp_path))) as node:
        for _ in range(50):
            sink = FutureSink()
            node.submit_writes(sink, (0, 1, 2), (put("a"), b"\xc1" * 1000, put("b")))
            await node.write(put("c"))
            assert isinstance(sink.future.exception(), BadInput)
        assert node.replica is not None
        assert node.replica.proposer._unanswered_bytes == 0


@pytest.mark.integration
async def test_a_follower_limits_the_writes_that_it_forwards(tmp_path: Path, stalled: Stalled) -> None:
    """Bug: writes that came over HTTP were forwarded without a limit."""
    async with cluster(tmp_path) as running:
        leader = next(one.node for one in running if leads(one.node))
        follower = next(one.node for one in running if not leads(one.node))
        follower._forwarded._bytes_max = LIMIT
        stalled.is_on = True
        writing = [asyncio.create_task(follower.write(put(f"{number}"))) for number in range(20)]
        await asyncio.sleep(0)
        overflow = send(follower, 5)
        await asyncio.sleep(0.05)
        refused = sum(isinstance(task.exception(), BackPressure) for task in writing if task.done())
        assert 10 < refused < 20
        assert await refused_of(overflow) == 5
        stalled.is_on = False
        for one in running:
            stalled.end(one.node)
        ended = await asyncio.gather(*writing, return_exceptions=True)
        assert sum(isinstance(end, tuple) for end in ended) == 20 - refused
        assert follower._forwarded._bytes == 0
        assert leader is not follower


@pytest.mark.integration
@pytest.mark.parametrize("stale", [False, True])
async def test_reads_that_wait_for_the_disk_count(tmp_path: Path, stale: bool) -> None:
    """Bug: linearizable reads counted only until their index was applied, and stale ones never. So any number
    of reads could wait for a slow disk."""
    config = limited(config_of(tmp_path))
    config = replace(config, store=replace(config.store, cache_bytes_max=0))
    row, gate = row_key("t", "a"), threading.Event()
    async with one_node(config) as node:
        await node.write(put("a", 7))
        await node.snapshot()
        replica = node.replica
        assert replica is not None
        store, reader = replica.store, replica.reader
        await until(lambda: store.peek(row) is COLD, "it is in a table")
        replica.io_threads.read.submit(gate.wait, lambda *_: None)
        sinks = [FutureSink() for _ in range(200)]
        try:
            for sink in sinks:
                node.submit_gets(sink, (0,), (row,), stale=stale)
                await asyncio.sleep(0.001)
            refused = await refused_of([sink.future for sink in sinks])
            assert 100 < refused < 190
            assert reader._waiting_bytes <= LIMIT
        finally:
            gate.set()
        found = await asyncio.gather(*(sink.future for sink in sinks), return_exceptions=True)
        assert sum(not isinstance(end, BaseException) for end in found) == 200 - refused
        assert reader._waiting_bytes == 0
        sink = FutureSink()
        node.submit_gets(sink, (0,), (row,), stale=stale)
        assert await sink.future is not None, "there is room"
