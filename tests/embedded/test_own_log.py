"""`open` waits while its node replays its own log, for as long as the replay advances.

`@simulated` runs a test in virtual time, and passes it a simulated cluster. `wait_for_replay` is the wait
inside `open`. `slowness` is the factor by which the host is slowed down.
"""

import asyncio
import random
from dataclasses import replace
from unittest.mock import patch

import pytest

from neumann.embedded import own_log
from neumann.embedded.own_log import shorten_next_replay, wait_for_replay
from neumann.errors import DiskFull, Unavailable
from neumann.format import command
from neumann.node.forwarding import REQUEST_TIMEOUT_S
from neumann.node.lifecycle import readiness
from tests.node.protection.simulated import simulated
from tests.sim.interfaces import Pace

pytestmark = pytest.mark.integration

ROWS = 60


async def restart_with_a_slow_replay(cluster, nodes=1, slowness=500, is_one_batch=False):
    """Crash and restart the last host with a log that is slow to replay. Return that host.

    Each write in the log has a condition on another block of a table file, and the disk is slow.
    """
    await cluster.start(nodes=nodes)

    # Turn off automatic snapshots, which would shorten the replay.
    for host in cluster.world.hosts:
        await host.stop()
        rare = replace(host.config.snapshot, interval_entries=10**6, interval_bytes=10**9)
        host.config = replace(host.config, snapshot=rare)
        await host.boot()
        await asyncio.sleep(10)

    # Write a table file with one row in each block.
    value = command.pack_value(bytes(host.node.replica.manifest.block_bytes))
    for number in range(ROWS):
        await cluster.call("write", command.encode_put("t", str(number), value))
    await cluster.call("snapshot")

    # Log a conditional put for each row, as one entry or as many.
    puts = [(command.PUT, "t", str(number), (command.ABSENT,), b"\1") for number in range(ROWS)]
    batches = [puts] if is_one_batch else [[put] for put in puts]
    for batch in batches:
        await cluster.call("write", command.encode_batch(batch))
    await asyncio.sleep(1)

    host.crash(loses_power=False)
    host.pace = Pace()
    await host.boot()
    host.pace.slowness = slowness
    return host


@simulated
async def test_a_replay_may_take_longer_than_a_request(cluster):
    host = await restart_with_a_slow_replay(cluster)
    loop = asyncio.get_running_loop()
    last_index = host.node.replica.raft.last.index
    began_s = loop.time()

    await host.process.call(wait_for_replay(host.node))

    assert host.node.replica.applier.applied_index >= last_index
    assert loop.time() - began_s > 2 * REQUEST_TIMEOUT_S


@simulated
async def test_a_single_entry_may_take_longer_than_a_request(cluster):
    host = await restart_with_a_slow_replay(cluster, slowness=30_000, is_one_batch=True)
    last_index = host.node.replica.raft.last.index
    await host.process.call(wait_for_replay(host.node))
    assert host.node.replica.applier.applied_index >= last_index


@simulated
async def test_a_stalled_replay_ends_the_wait(cluster):
    host = await restart_with_a_slow_replay(cluster, slowness=10**9)
    with pytest.raises(Unavailable):
        await host.process.call(wait_for_replay(host.node))


@simulated
async def test_a_store_that_is_no_longer_needed_ends_the_wait(cluster):
    host = await restart_with_a_slow_replay(cluster)
    stop = asyncio.Event()
    stop.set()
    with pytest.raises(Unavailable):
        await host.process.call(wait_for_replay(host.node, stop))


@simulated
async def test_a_log_without_room_for_a_start_is_reported_as_a_full_disk(cluster):
    """Bug: the error asked whether a majority of the voters is up."""
    await cluster.start(nodes=1)
    [host] = cluster.world.hosts
    almost_all_reserved = command.pack_value(random.Random(1).randbytes(31_000))  # A new log has 32 KiB.
    await cluster.call("write", command.encode_put("t", "k", almost_all_reserved))

    # As with a quota, no file can grow, although the disk shows free space.
    host.disk.fails_with_enospc = lambda change: change.what == "allocate"

    # Each start adds an entry, until the reserved space is used up.
    with pytest.raises(DiskFull):
        for _ in range(100):
            await host.stop()
            await host.boot()
            await host.process.call(wait_for_replay(host.node))


@simulated
async def test_the_snapshot_after_a_long_replay_outlasts_a_power_loss(cluster):
    await cluster.start(nodes=1)
    [host] = cluster.world.hosts
    snapshots_off = replace(host.config.snapshot, interval_entries=10 * ROWS, interval_bytes=10**9)
    host.config = replace(host.config, snapshot=snapshots_off)
    await host.stop()
    await host.boot()
    await host.process.call(wait_for_replay(host.node))
    for number in range(ROWS):
        await host.process.call(host.node.write(command.encode_put("t", str(number), b"\1")))
    last_index = host.node.replica.raft.last.index

    await host.stop()
    await host.boot()
    await host.process.call(wait_for_replay(host.node))
    assert host.node.replica.snapshots.newest.last_index < last_index
    with patch.object(own_log, "REPLAY_ENTRIES_MAX", ROWS):
        await host.process.call(shorten_next_replay(host.node))

    host.crash(loses_power=True)
    await host.boot()
    await host.process.call(wait_for_replay(host.node))
    assert host.node.replica.snapshots.newest.last_index > last_index
    assert all(host.node.replica.store.get(command.row_key("t", str(number))) for number in range(ROWS))


@simulated
async def test_a_member_of_a_cluster_reports_progress_until_it_has_replayed(cluster):
    host = (await restart_with_a_slow_replay(cluster, nodes=3)).node.host
    while host.replica is None:
        await asyncio.sleep(0.1)
    last_index = host.replica.raft.last.index

    steps = set()  # The distinct reports of progress.
    while readiness.problem(host, is_embedded=True):
        steps.add(host.formation.progress.steps(host.replica))
        await asyncio.sleep(1)

    assert host.replica.applier.applied_index >= last_index
    assert len(steps) > 10
