"""The first backup of a restored node: how the wait for it is logged, and how long a stop waits for it.

The node is DEGRADED until its new timeline has a backup. `ChangeLog` samples the verdict and logs its
changes. On a `BusyHost`, the background jobs around a backup are slow.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`segments(n)` writes and archives n log segments.
"""

import asyncio
import contextlib
import logging
from dataclasses import replace

import pytest

from neumann.node import change_log
from neumann.node.replica.archive.archiving import SHUTDOWN_S
from tests.campaigns.protection.world import Host
from tests.node.protection.simulated import restore_in_place, simulated

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("backup", "level"), [("slow", logging.INFO), ("failing", logging.WARNING)])
@simulated
async def test_the_wait_for_a_first_backup_is_a_warning_only_if_it_fails(cluster, caplog, backup, level):
    storage = await cluster.start()
    await cluster.segments(1)
    restored = await restore_in_place(cluster)
    # The wait must span several samples.
    host = BusyHost(cluster.world, cluster.world.network, restored.config)
    host.disk = restored.disk
    cluster.world.hosts = [host]
    if backup == "failing":
        storage.fail("put", "snapshots/*", times=1000)
    caplog.set_level(logging.INFO, change_log.__name__)
    caplog.clear()

    await host.boot()
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(change_log.ChangeLog(host.node.host).run(), 60)  # It runs until the timeout.

    verdicts = [record for record in caplog.records if record.getMessage().startswith("DEGRADED")]
    assert max(record.levelno for record in verdicts) == level


class StarvedJobs:
    """Wraps a node's jobs so that those of the lowest priority take four seconds longer."""

    def __init__(self, jobs):
        self._jobs = jobs
        self.close = jobs.close

    async def run(self, function, params, *, is_idle=False):
        await asyncio.sleep(4 if is_idle else 0)
        return await self._jobs.run(function, params, is_idle=is_idle)


class BusyHost(Host):
    def env(self, process):
        env = super().env(process)
        return replace(env, jobs=StarvedJobs(env.jobs))


@pytest.mark.parametrize("is_embedded", [True, False])
@simulated
async def test_only_an_embedded_job_gets_more_time_to_verify_and_expire(cluster, is_embedded):
    """A server still takes writes, so it stops soon. The `close` of an embedded store finishes these jobs."""
    await cluster.start()
    await cluster.segments(1)
    [old] = cluster.world.hosts
    await old.stop()

    # A new node restores, and a changed retention policy makes expiry due.
    backup = replace(old.config.backup, restore_if_missing=True, keep_min=2)
    host = BusyHost(cluster.world, cluster.world.network, replace(old.config, backup=backup))
    cluster.world.hosts = [host]
    await host.boot()
    while cluster.world.leader() is None:
        await asyncio.sleep(0.1)

    # It stops as soon as it leads.
    if is_embedded:
        host.node.host.protector.expect_last_upload(0, retries=True)  # as `close` does
    timeline = str(host.node.replica.identity.timeline)
    started_s = cluster.world.loop.time()
    await host.stop()

    assert cluster.world.loop.time() - started_s < SHUTDOWN_S
    [expiry_record] = cluster.keys("expiry.json")
    has_expired = timeline.encode() in cluster.world.storage.objects[expiry_record]
    assert has_expired == is_embedded
