"""`open` waits while its node replays its own log, in virtual time."""

import asyncio
from dataclasses import replace

import pytest

from neumann.embedded.own_log import wait_for_replay
from neumann.errors import Unavailable
from neumann.format import command
from neumann.node.forwarding import REQUEST_TIMEOUT_S
from neumann.node.lifecycle import readiness
from tests.node.protection.simulated import simulated
from tests.sim.interfaces import Pace

pytestmark = pytest.mark.integration

ROWS = 60


async def restart_with_a_slow_replay(it, nodes=1, slowness=500, is_one_batch=False):
    """Each write in the log has a condition on another block of a table file, and the disk is slow."""
    await it.start(nodes=nodes)
    for host in it.world.hosts:
        await host.stop()
        rare = replace(host.config.snapshot, interval_entries=10**6, interval_bytes=10**9)
        host.config = replace(host.config, snapshot=rare)
        await host.boot()
        await asyncio.sleep(10)
    value = command.pack_value(bytes(host.node.replica.manifest.block_bytes))
    for number in range(ROWS):
        await it.call("write", command.encode_put("t", str(number), value))
    await it.call("snapshot")
    puts = [(command.PUT, "t", str(number), (command.ABSENT,), b"\1") for number in range(ROWS)]
    for batch in [puts] if is_one_batch else ([put] for put in puts):
        await it.call("write", command.encode_batch(batch))
    await asyncio.sleep(1)
    host.crash(loses_power=False)
    host.pace = Pace()
    await host.boot()
    host.pace.slowness = slowness
    return host


@simulated
async def test_a_replay_may_take_longer_than_a_request(it):
    host = await restart_with_a_slow_replay(it)
    loop, last = asyncio.get_running_loop(), host.node.replica.raft.last.index
    began_s = loop.time()
    await host.process.call(wait_for_replay(host.node))
    assert host.node.replica.applier.applied_index >= last
    assert loop.time() - began_s > 2 * REQUEST_TIMEOUT_S


@simulated
async def test_a_single_entry_may_take_longer_than_a_request(it):
    host = await restart_with_a_slow_replay(it, slowness=30_000, is_one_batch=True)
    last = host.node.replica.raft.last.index
    await host.process.call(wait_for_replay(host.node))
    assert host.node.replica.applier.applied_index >= last


@simulated
async def test_a_stalled_replay_ends_the_wait(it):
    host = await restart_with_a_slow_replay(it, slowness=10**9)
    with pytest.raises(Unavailable):
        await host.process.call(wait_for_replay(host.node))


@simulated
async def test_a_store_that_is_no_longer_needed_ends_the_wait(it):
    host = await restart_with_a_slow_replay(it)
    stop = asyncio.Event()
    stop.set()
    with pytest.raises(Unavailable):
        await host.process.call(wait_for_replay(host.node, stop))


@simulated
async def test_a_member_of_a_cluster_reports_progress_until_it_has_replayed(it):
    host = (await restart_with_a_slow_replay(it, nodes=3)).node.host
    while host.replica is None:
        await asyncio.sleep(0.1)
    last, steps = host.replica.raft.last.index, set()
    while readiness.problem(host, is_embedded=True):
        steps.add(host.formation.progress.steps(host.replica))
        await asyncio.sleep(1)
    assert host.replica.applier.applied_index >= last
    assert len(steps) > 10
