"""Which node reports a gap in the archive as critical."""

import asyncio
from dataclasses import replace

import pytest

from neumann.config import RaftConfig
from tests.support.cluster import ONE_LEADER
from tests.support.nodes import TIMEOUT_S, configs_of, is_formed, leads, put, start
from tests.support.polling import until

pytestmark = pytest.mark.integration


@pytest.fixture
async def nodes(tmp_path):
    """Three voters, the leader first."""
    raft = RaftConfig(**ONE_LEADER["raft"])
    running = [await start(replace(one, raft=raft)) for one in configs_of(tmp_path, 3)]
    try:
        await until(lambda: is_formed(running), "3 voters")
        yield sorted((one.node for one in running), key=leads, reverse=True)
    finally:
        await asyncio.gather(*(one.stop() for one in running))


def archive_with(nodes, command):
    for node in nodes:
        wal = replace(node.config.wal, archive_command=command, retain_entries=0)
        node.take_config(replace(node.config, wal=wal))


def reports_broken(nodes):
    return [node.gauges()["archive_broken"] for node in nodes]


async def test_only_the_leader_of_a_gap_reports_it_after_the_log_has_dropped_it(nodes):
    """Bug: a gap that a backup had closed long ago raised the critical alert after an election."""
    leader, successor, _ = nodes
    archive_with(nodes, "test -f %p")
    await until(lambda: leader.replica.state.archiving.on, "archiving is on")
    archive_with(nodes, "")
    gap_index = (await leader.archive_stop("repair"))["index"]
    archive_with(nodes, "test -f %p")
    await until(lambda: reports_broken(nodes) == [1, 1, 1], "every node reports the gap")

    async with asyncio.timeout(TIMEOUT_S):
        while any(node.replica.wal.base.index <= gap_index for node in nodes):
            await leader.write(put("later"))
            leader.replica.duties.propose_marker(snapshot=True, seal=True)  # No backup has requested it.
            await leader.archive_flush(TIMEOUT_S)
    assert reports_broken(nodes) == [1, 0, 0]

    await leader.snapshot()
    await leader.leader_transfer(successor.config.node.id)
    await until(lambda: leads(successor), "the successor leads")
    assert reports_broken(nodes) == [0, 0, 0]
