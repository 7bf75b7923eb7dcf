"""A stop has SHUTDOWN_S to upload the log, and a node that leaves no other leader keeps trying for that long.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`is_uploaded()` tells whether a restore would have the last write.
"""

import asyncio
import logging

import pytest

from neumann.embedded.closing import require_last_upload, upload_before_exit
from neumann.errors import Unavailable
from neumann.node.protection.leadership import Leadership
from neumann.node.protection.schedule import Schedule
from neumann.node.replica.archive.archiving import SHUTDOWN_S
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration

SHORT_OUTAGE_S = 20
DOCKER_KILLS_AFTER_S = 10

for_each_outage = pytest.mark.parametrize("outage", ["fails", "hangs"])


async def write_in_outage(cluster, outage):
    cluster.world.storage.is_down = outage == "fails"
    cluster.world.link.is_hanging = outage == "hangs"
    await cluster.world.write()


def end_outage(cluster):
    cluster.world.storage.is_down = False
    cluster.world.link.is_hanging = False


def delay(monkeypatch, method, seconds):
    """Make a step of the leader's protection take this much longer."""
    step = getattr(Leadership, method)

    async def slow_step(leadership):
        await asyncio.sleep(seconds)
        await step(leadership)

    monkeypatch.setattr(Leadership, method, slow_step)


async def close(host, *, retries=True):
    """Stop the node as the `close` of an embedded store does, and raise if writes may be missing."""
    check_last_upload = require_last_upload(host.node, retries=retries)
    await host.process.call(host.node.stop())
    check_last_upload()


async def stop_server(host):
    await host.stop()


async def begin_exit(host):
    await host.process.call(upload_before_exit(host.node, lambda: True))


for_each_ending = pytest.mark.parametrize("end", [close, stop_server, begin_exit])


@for_each_outage
@for_each_ending
@simulated
async def test_a_stop_outlasts_a_short_outage_and_reports_it_before_a_kill(cluster, caplog, outage, end):
    """Bug: `close` gave up after 8 s and a server at once, so a container lost acknowledged writes."""
    await cluster.start()
    await write_in_outage(cluster, outage)

    ending = asyncio.create_task(end(cluster.world.leader()))
    await asyncio.sleep(DOCKER_KILLS_AFTER_S - 1)
    assert [record.levelno for record in caplog.records].count(logging.ERROR) == 1

    await asyncio.sleep(SHORT_OUTAGE_S - DOCKER_KILLS_AFTER_S + 1)
    end_outage(cluster)
    await ending
    assert cluster.is_uploaded()


@for_each_outage
@simulated
async def test_an_exit_and_its_stop_share_one_budget(cluster, outage):
    await cluster.start()
    host = cluster.world.leader()
    await write_in_outage(cluster, outage)

    async with asyncio.timeout(30):  # The manual asks for this time between SIGTERM and SIGKILL.
        with pytest.raises(Unavailable):
            await begin_exit(host)
        with pytest.raises(Unavailable):
            await close(host)


@simulated
async def test_a_slow_exit_handler_takes_no_time_from_the_upload_of_its_write(cluster):
    await cluster.start()
    host = cluster.world.leader()
    await begin_exit(host)
    await asyncio.sleep(2 * SHUTDOWN_S)

    await write_in_outage(cluster, "fails")
    cluster.world.loop.call_later(SHORT_OUTAGE_S, end_outage, cluster)
    await close(host)

    assert cluster.is_uploaded()


@simulated
async def test_a_much_later_stop_has_its_whole_budget(cluster):
    """Bug: if a supervisor had closed the store in an outage, its last worker got 2 s, even days later."""
    await cluster.start()
    host = cluster.world.leader()
    await write_in_outage(cluster, "fails")
    with pytest.raises(Unavailable):
        await begin_exit(host)
    end_outage(cluster)
    await asyncio.sleep(3 * SHUTDOWN_S)

    await write_in_outage(cluster, "fails")
    cluster.world.loop.call_later(SHORT_OUTAGE_S, end_outage, cluster)
    await begin_exit(host)

    assert cluster.is_uploaded()


@simulated
async def test_writes_during_a_slow_exit_raise_no_alarm(cluster, caplog, monkeypatch):
    """Bug: if a thread kept writing while the exit waited for a backup, a healthy store logged an error."""
    await cluster.start()
    delay(monkeypatch, "flush", DOCKER_KILLS_AFTER_S)  # It waits for the backup.

    exiting = asyncio.create_task(begin_exit(cluster.world.leader()))
    while not exiting.done():
        await cluster.world.write()
        await asyncio.sleep(0.02)
    await exiting

    assert logging.ERROR not in [record.levelno for record in caplog.records]


@simulated
async def test_the_log_is_confirmed_before_a_slow_backup(cluster, monkeypatch):
    """An outage that begins during the backup does not fail the `close`."""
    await cluster.start(upload_interval=60.0)
    monkeypatch.setattr(Schedule, "is_overdue", lambda schedule, view: True)
    await cluster.request_status()  # The stop then needs no probe, which would confirm the log too.
    await cluster.world.write()

    cluster.world.loop.call_later(SHUTDOWN_S / 2, setattr, cluster.world.storage, "is_down", True)
    await close(cluster.world.leader())


@for_each_outage
@simulated
async def test_an_outage_barely_delays_the_next_node_on_the_same_directory(cluster, outage):
    await cluster.start()
    await write_in_outage(cluster, outage)

    with pytest.raises(Unavailable):
        await asyncio.wait_for(close(cluster.world.leader(), retries=False), DOCKER_KILLS_AFTER_S)


@for_each_outage
@simulated
async def test_an_outage_barely_delays_the_handover_of_a_leader(cluster, outage):
    await cluster.start(nodes=3)
    old_leader = cluster.world.leader()
    await write_in_outage(cluster, outage)

    stopping = asyncio.create_task(old_leader.stop())
    await asyncio.sleep(DOCKER_KILLS_AFTER_S - 1)

    assert cluster.world.leader() not in (None, old_leader)
    await stopping


@for_each_outage
@pytest.mark.parametrize("is_at_once", [True, False], ids=["at once", "leader first"])
@simulated
async def test_the_last_member_of_a_cluster_outlasts_a_short_outage(cluster, outage, is_at_once):
    """Bug: it left the upload to the next leader, although there was none."""
    await cluster.start(nodes=3)
    await write_in_outage(cluster, outage)
    cluster.world.loop.call_later(SHORT_OUTAGE_S, end_outage, cluster)

    leader = cluster.world.leader()
    stops = []
    for host in sorted(cluster.world.hosts, key=lambda host: host is not leader):
        stops.append(asyncio.create_task(host.stop()))
        await asyncio.sleep(0 if is_at_once else 2)
    await asyncio.gather(*stops)

    assert cluster.is_uploaded()


@simulated
async def test_a_restart_has_time_for_its_last_write_on_a_slow_link(cluster, monkeypatch):
    """Bug: it had 2 s, so the `close` of a healthy store raised during a reload."""
    await cluster.start(upload_interval=60.0)
    # The remaining workers write until the node halts.
    monkeypatch.setattr(Leadership, "flush", lambda leadership: cluster.world.write())
    delay(monkeypatch, "confirm", 5)

    await close(cluster.world.leader(), retries=False)


@simulated
async def test_a_slow_backup_at_the_exit_leaves_time_for_the_write_of_a_handler(cluster, monkeypatch):
    """Bug: the backup left 2 s, so an outage of 5 s lost that write."""
    await cluster.start()
    host = cluster.world.leader()
    delay(monkeypatch, "flush", 2 * SHUTDOWN_S)  # It waits for the backup.

    async with asyncio.timeout(SHUTDOWN_S + 1):
        await begin_exit(host)
        monkeypatch.undo()
        await write_in_outage(cluster, "fails")
        cluster.world.loop.call_later(5, end_outage, cluster)
        await close(host)

    assert cluster.is_uploaded()
