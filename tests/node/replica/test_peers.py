"""Which messages go to the other members, and in which order."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from unittest.mock import patch

import pytest

from neumann.format.frame import Frame
from neumann.format.message import Append
from tests.support.nodes import cluster, leads, start, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration

_CACHE_BYTES = 64 * 1024
_HEARTBEATS = 15


@pytest.mark.parametrize("has_outdated_read", [False, True])
async def test_frames_for_a_follower_far_behind_are_read_once(
    tmp_path: Path, has_outdated_read: bool
) -> None:
    """Bug: a heartbeat overtook frames that were still being read from the disk, and the follower refused it.
    So with each heartbeat, everything under way was read and sent once more. The same happened while the
    leader was reading later frames, which it had sent before it learned how far behind the follower is."""
    async with cluster(tmp_path) as running:
        leader = next(one for one in running if leads(one.node))
        behind = next(one for one in running if one is not leader)
        await behind.stop()
        replica = leader.node.replica
        assert replica is not None
        replica.wal._cache.bytes_max = _CACHE_BYTES
        await write_rows(leader.node, range(200), "x" * 20_000)
        await until(lambda: not any(replica.peers._reading.values()), "no earlier read is pending")
        read_frames, send, term = replica.wal.read_frames, replica.env.net.send, replica.raft.term
        read_bytes, sent, released = 0, 0, threading.Event()

        def read_late(after_index: int, last_index: int) -> tuple[Frame, ...]:
            nonlocal read_bytes
            released.wait(20.0)
            frames = read_frames(after_index, last_index)
            read_bytes += sum(len(frame.data) for frame in frames)
            return frames

        def count(address: str, payload: bytes) -> None:
            nonlocal sent
            sent += address == behind.node.config.node.advertise
            send(address, payload)

        with (
            patch.object(replica.wal, "read_frames", read_late),
            patch.object(replica.env.net, "send", count),
        ):
            if has_outdated_read:
                last = replica.wal._cache.after
                before = replica.raft.log.end_before(last - 1, term)
                assert not replica.wal.is_cached(before.index)
                late = Append(term, *before, commit_index=0, round=0, last_index=last)
                replica.peers.send(behind.node.config.node.id, late)
            again = running[running.index(behind)] = await start(behind.node.config)
            await until(lambda: again.node.replica and again.node.replica.raft.leader, "it is connected")
            sent = 0
            await until(lambda: sent > _HEARTBEATS, "heartbeats while it is read")
            async with asyncio.timeout(5.0):
                await replica.io_threads.read.run(lambda: "a client's read waits for none of it")
            released.set()
            end = replica.raft.last.index
            await until(
                lambda: (node := again.node.replica) is not None and node.raft.durable_index >= end,
                "it has caught up",
            )
        assert leads(leader.node)
        assert replica.raft.term == term
        log_bytes = sum(segment.bytes for segment in replica.wal.segments())
        assert log_bytes / 2 < read_bytes < 1.5 * log_bytes


async def test_equal_reads_may_end_in_either_order(tmp_path: Path) -> None:
    """A repair delays a read. One that stayed pending would hold back every later heartbeat."""
    async with cluster(tmp_path) as running:
        replica = next(one.node.replica for one in running if leads(one.node))
        last, callbacks = replica.raft.last, []
        with patch.object(replica.repair, "submit", lambda thread, work, done: callbacks.append(done)):
            for _ in range(2):
                append = Append(last.term, *last, commit_index=0, round=0, last_index=last.index + 1)
                replica.peers._send_cold("follower", append)
        for done in reversed(callbacks):
            done(None, OSError("the read has failed"))
        assert replica.peers._reading["follower"] == []
