"""How long the nodes keep the snapshot of an automatic backup, in virtual time."""

import asyncio
from dataclasses import replace

import pytest

from neumann.storage.snapshot.publish import list_published
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration


async def start_with_short_retention(it, nodes):
    await it.start(nodes=nodes)
    for host in it.world.hosts:
        await host.stop()
        short = replace(host.config.snapshot, keep_newest=1, keep_age_min_s=0, keep_hourly_days=0)
        host.config = replace(host.config, snapshot=short)
        await host.boot()
        await asyncio.sleep(10)
    await it.until_safe()


def snapshots(host):
    return list_published(host.disk, host.node.paths.snapshots)


@pytest.mark.parametrize("fails", [False, True])
@simulated
async def test_no_member_keeps_the_snapshots_of_earlier_backups(it, fails):
    await start_with_short_retention(it, nodes=3)
    before = it.keys("manifest")
    start = it.world.leader().node.replica.raft.last.index
    it.world.storage.fail("put", "snapshots/*", times=2 if fails else 0)
    for _ in range(3):
        await it.world.write()
        it.world.leader().node.host.protector.request_backup()
        await asyncio.sleep(10)
    assert it.keys("manifest") != before
    for host in it.world.hosts:
        assert sum(snapshot.index > start for snapshot in snapshots(host)) == 1


@simulated
async def test_the_snapshot_stays_until_its_upload_ends(it):
    await start_with_short_retention(it, nodes=1)
    host, before = it.world.leader(), it.keys("manifest")
    await it.world.write()
    host.node.host.protector.request_backup()
    while it.keys("manifest") == before:
        await it.call("snapshot")  # each one prunes
        assert not host.node.replica.metrics.protected.failures["backup-create"]
    await asyncio.sleep(5)
    await it.call("snapshot")
    assert all(snapshot.asked for snapshot in snapshots(host))
