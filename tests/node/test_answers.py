"""Every request is answered, even if the leadership or the node ends while it waits."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

import neumann
from neumann.errors import OutcomeUnknown, StorageFailed, Unavailable
from neumann.format.command import row_key
from neumann.node.replica.responses import FutureSink
from tests.node.counting import CountingSink
from tests.support.nodes import cluster, config_of, configs_of, leads, one_node, put, start, unhandled_errors
from tests.support.polling import until

ROW = row_key("t", "a")


async def test_a_failed_node_responds(tmp_path: Path) -> None:
    """Bug: requests after the failure were queued for a leader that would never propose again."""
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        assert replica is not None
        replica.fail(StorageFailed("the disk is gone"))
        write, read = FutureSink(), FutureSink()
        node.submit_writes(write, (0,), (put("a"),))
        node.submit_gets(read, (0,), (ROW,), stale=False)
        async with asyncio.timeout(5):
            for waiting in (write.future, read.future):
                with pytest.raises(Unavailable, match="the disk is gone"):
                    await waiting


@pytest.mark.integration
async def test_forwarded_writes_are_bounded(tmp_path: Path) -> None:
    """Bug: a node that did not lead accepted any number of requests, with a task for each, and held them for
    seconds."""
    first, second = configs_of(tmp_path, 2)
    second = replace(second, raft=replace(second.raft, proposal_bytes_max=1_000_000))
    leading, following = await start(first), await start(second)
    try:
        await until(lambda: following.node.replica is not None, "n2 has joined")
        await leading.stop()
        replica = following.node.replica
        assert replica is not None
        await until(lambda: not replica.raft.leader, "n2 knows that nobody leads")
        sink = CountingSink()
        count = 10_000
        following.node.submit_writes(sink, range(count), [put("a")] * count)
        half = count // 2  # the limit holds back the second run: the first may have any size
        for _ in range(2):
            following.node.submit_gets(sink, range(half), [ROW] * half, stale=False)
        assert sink.answers["back_pressure"] > count
        await until(lambda: sink.answers.total() == 2 * count, "all are answered")
        assert sink.answers["unavailable"] + sink.answers["back_pressure"] == 2 * count
    finally:
        await following.stop()


async def test_a_leader_hands_over_and_still_serves_before_it_stops(tmp_path: Path) -> None:
    """Bug: the program closed all connections first. So at a planned stop, clients did not learn the outcome
    of any write under way."""
    async with cluster(tmp_path) as running:
        old = next(one for one in running if leads(one.node))
        async with neumann.connect(old.node.config.node.listen) as db:
            await db.put("t", "a", 1)
            await old.node.hand_over()
            assert not leads(old.node)
            await until(lambda: any(leads(one.node) for one in running if one is not old), "another leads")
            assert (await old.node.write(put("b")))[0] > 0
            await db.put("t", "c", 1)


async def test_an_error_between_the_core_and_the_log_ends_the_replica(tmp_path: Path) -> None:
    """Bug: an error between the core and the log was only logged. The core then took entries for durable that
    had never reached the log. The program watches its callbacks, but nothing does in an embedded node."""
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        assert replica is not None
        with (
            unhandled_errors() as unhandled,
            patch.object(replica.wal, "stage", side_effect=AssertionError("no")),
        ):
            async with asyncio.timeout(5.0):
                with pytest.raises(OutcomeUnknown):
                    await node.write(put("a"))
        assert [str(one["exception"]) for one in unhandled] == ["no"]
        with pytest.raises(Unavailable, match="the node stops: no"):
            await node.write(put("b"))
        assert node.failed.done()


@pytest.mark.parametrize("given", ["tick", "persisted"])
async def test_an_error_in_the_core_ends_the_replica(tmp_path: Path, given: str) -> None:
    """The same for input that does not come from peers: ticks and reports of durable entries."""
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        assert replica is not None
        with (
            unhandled_errors() as unhandled,
            patch.object(replica.raft, given, side_effect=AssertionError("no")),
        ):
            async with asyncio.timeout(5.0):
                await asyncio.gather(node.write(put("a")), return_exceptions=True)
                await asyncio.shield(node.failed)
        assert {str(one["exception"]) for one in unhandled} == {"no"}


async def test_an_error_while_framing_writes_ends_the_replica(tmp_path: Path) -> None:
    """Bug: in an embedded node, an error while writes were put into a frame was only logged, and the writers
    waited for ever."""
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        assert replica is not None
        with (
            unhandled_errors() as unhandled,
            patch.object(replica.raft, "propose", side_effect=AssertionError("no")),
        ):
            async with asyncio.timeout(5.0):
                with pytest.raises((OutcomeUnknown, Unavailable)):
                    await node.write(put("a"))
        assert [str(one["exception"]) for one in unhandled] == ["no"]
        assert node.failed.done()


async def test_an_error_at_the_start_of_a_round_of_reads_ends_the_replica(tmp_path: Path) -> None:
    """Bug: in an embedded node, an error at the start of a round of reads was only logged, and the readers
    waited for ever."""
    async with cluster(tmp_path) as running:
        node = next(one.node for one in running if leads(one.node))
        replica = node.replica
        assert replica is not None
        refused = patch.object(replica.raft, "read_index", side_effect=AssertionError("no"))
        with unhandled_errors() as unhandled, refused:
            async with asyncio.timeout(5.0):
                with pytest.raises(Unavailable):
                    await node.barrier()
        assert [str(one["exception"]) for one in unhandled] == ["no"]
        assert node.failed.done()
