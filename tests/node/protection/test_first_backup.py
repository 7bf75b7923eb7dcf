"""The first backup of a restored node: what is logged, and how long a stop waits for it, in virtual time."""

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
async def test_the_wait_for_a_first_backup_is_a_warning_only_if_it_fails(it, caplog, backup, level):
    storage = await it.start()
    await it.segments(1)
    restored = await restore_in_place(it)
    host = BusyHost(it.world, it.world.network, restored.config)  # The wait must span several samples.
    host.disk, it.world.hosts = restored.disk, [host]
    if backup == "failing":
        storage.fail("put", "snapshots/*", times=1000)
    caplog.set_level(logging.INFO, change_log.__name__)
    caplog.clear()
    await host.boot()
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(change_log.ChangeLog(host.node.host).run(), 60)
    verdicts = [record for record in caplog.records if record.getMessage().startswith("DEGRADED")]
    assert max(record.levelno for record in verdicts) == level


class StarvedJobs:
    """Jobs of the lowest priority take some seconds each."""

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
async def test_only_an_embedded_job_gets_more_time_to_verify_and_expire(it, is_embedded):
    await it.start()
    await it.segments(1)
    [old] = it.world.hosts
    await old.stop()
    backup = replace(old.config.backup, restore_if_missing=True, keep_min=2)  # a new policy makes expiry due
    host = BusyHost(it.world, it.world.network, replace(old.config, backup=backup))
    it.world.hosts = [host]
    await host.boot()
    while it.world.leader() is None:
        await asyncio.sleep(0.1)
    if is_embedded:
        host.node.host.protector.expect_last_upload(0, retries=True)
    timeline = str(host.node.replica.identity.timeline)
    started_s = it.world.loop.time()
    await host.stop()
    assert (it.world.loop.time() - started_s > SHUTDOWN_S + 0.5) == is_embedded
    [expiry] = it.keys("expiry.json")
    assert (timeline.encode() in it.world.storage.objects[expiry]) == is_embedded
