"""Which nodes report a gap in the WAL archive as critical, in the gauge `archive_broken`.

`archive_stop` makes the gap: the log after it is not archived until archiving is turned on again.
"""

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
    """Three real voters, the leader first, with an election timeout long enough to keep that leader."""
    raft = RaftConfig(**ONE_LEADER["raft"])
    running = [await start(replace(config, raft=raft)) for config in configs_of(tmp_path, 3)]
    try:
        await until(lambda: is_formed(running), "3 voters")
        yield sorted((member.node for member in running), key=leads, reverse=True)
    finally:
        await asyncio.gather(*(member.stop() for member in running))


def set_archive_command(nodes, command):
    for node in nodes:
        wal = replace(node.config.wal, archive_command=command, retain_entries=0)
        node.take_config(replace(node.config, wal=wal))


def reports_broken(nodes):
    return [node.gauges()["archive_broken"] for node in nodes]


async def test_every_node_reports_a_gap_until_a_backup_has_closed_it(nodes):
    """Bug: a gap that a backup had closed long ago raised the critical alert after an election."""
    leader, successor, _ = nodes

    # Archiving is stopped and started again. The command only pretends to archive.
    set_archive_command(nodes, "test -f %p")
    await until(lambda: leader.replica.state.archiving.on, "archiving is on")
    set_archive_command(nodes, "")
    gap_index = (await leader.archive_stop("repair"))["index"]
    set_archive_command(nodes, "test -f %p")
    await until(lambda: reports_broken(nodes) == [1, 1, 1], "every node reports the gap")

    # Once the gap's entry has left the log, the replicated row still has it.
    async with asyncio.timeout(TIMEOUT_S):
        while any(node.replica.wal.base.index <= gap_index for node in nodes):
            await leader.write(put("later"))
            leader.replica.duties.propose_marker(snapshot=True, seal=True)
            await leader.archive_flush(TIMEOUT_S)
    await until(lambda: reports_broken(nodes) == [1, 1, 1], "every node still reports the gap")

    # After a backup, no node reports it, even after a change of leader.
    await leader.admin.run("backup_done", id=(await leader.snapshot())["id"])
    await leader.leader_transfer(successor.config.node.id)
    await until(lambda: leads(successor), "the successor leads")
    await until(lambda: reports_broken(nodes) == [0, 0, 0], "no node reports the gap")
