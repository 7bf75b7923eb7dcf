"""A single node whose runs are all shorter than a backup still gets its first backup, and its early ones.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

import asyncio

import pytest

from neumann.node.protection import log_limits, schedule
from neumann.storage.snapshot.publish import list_published
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration

RUNS_MAX = 4
"""Replaces RUNS_WITHOUT_BACKUP_MAX, to keep the tests short."""


async def short_run(cluster):
    """Start the node, wait for its first probe as `open` does, write a row, and stop.

    Returns the number of snapshots that the run has published.
    """
    [host] = cluster.world.hosts
    await host.boot()
    while cluster.world.leader() is None:
        await asyncio.sleep(0.01)

    directory = host.node.paths.snapshots
    before = {snapshot.id for snapshot in list_published(host.disk, directory)}
    await host.process.call(host.node.host.protector.look_for_successor())
    await cluster.world.write()
    await host.stop()
    return sum(snapshot.id not in before for snapshot in list_published(host.disk, directory))


@simulated
async def test_short_runs_finish_the_first_backup(cluster, monkeypatch):
    """Bug: for a day, each run began that backup, published its snapshot, and cancelled it."""
    monkeypatch.setattr(schedule, "RUNS_WITHOUT_BACKUP_MAX", RUNS_MAX)
    cluster.create_hosts()

    await short_run(cluster)
    assert not cluster.manifests(), "the first run of a new store does not wait"

    published = [await short_run(cluster) for _ in range(RUNS_MAX + 2)]
    assert len(cluster.manifests()) == 1
    assert published[-2:] == [0, 0]


@simulated
async def test_short_runs_finish_an_early_backup(cluster, monkeypatch):
    """Bug: each run cancelled it, so the log after the last backup grew until the daily one."""
    monkeypatch.setattr(schedule, "RUNS_WITHOUT_BACKUP_MAX", RUNS_MAX)
    # Each run adds a segment, so a backup is due after a little more than RUNS_MAX runs.
    monkeypatch.setattr(log_limits, "SEGMENT_COST_BYTES", log_limits.SHORT_BYTES // (RUNS_MAX + 1))
    await cluster.start(backup_log_bytes=2**30)
    await cluster.world.leader().stop()
    before = set(cluster.manifests())

    published = [await short_run(cluster) for _ in range(2 * RUNS_MAX)]

    assert len(set(cluster.manifests()) - before) == 1
    assert sum(published) == 1


@simulated
async def test_a_large_store_does_not_wait_in_vain_at_every_stop(cluster, monkeypatch):
    """Bug: if its backup took longer than a stop may, each stop waited for as long as it could."""
    monkeypatch.setattr(schedule, "RUNS_WITHOUT_BACKUP_MAX", RUNS_MAX)
    monkeypatch.setattr(schedule, "SMALL_STORE_BYTES", -1)
    monkeypatch.setattr(schedule.Schedule, "_upload_snapshot", lambda *_: asyncio.Event().wait())
    cluster.create_hosts()
    loop = asyncio.get_running_loop()

    slow_runs = []
    for number in range(1, 2 * RUNS_MAX + 1):
        started_s = loop.time()
        await short_run(cluster)
        if loop.time() - started_s > 5:
            slow_runs.append(number)

    assert slow_runs == [RUNS_MAX, 2 * RUNS_MAX]
