"""A node keeps the local snapshot of an automatic backup until its upload ends, and not much longer.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.storage.snapshot.publish import list_published
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration


async def start_with_short_retention(cluster, nodes):
    """Start a cluster whose nodes keep only their newest snapshot."""
    await cluster.start(nodes=nodes)
    for host in cluster.world.hosts:
        await host.stop()
        short = replace(host.config.snapshot, keep_newest=1, keep_age_min_s=0, keep_hourly_days=0)
        host.config = replace(host.config, snapshot=short)
        await host.boot()
        await asyncio.sleep(10)
    await cluster.until_safe()


def published_snapshots(host):
    return list_published(host.disk, host.node.paths.snapshots)


@pytest.mark.parametrize("upload_fails", [False, True])
@simulated
async def test_no_member_keeps_the_snapshots_of_earlier_backups(cluster, upload_fails):
    await start_with_short_retention(cluster, nodes=3)
    before = cluster.manifests()
    start_index = cluster.world.leader().node.replica.raft.last.index
    cluster.world.storage.fail("put", "snapshots/*", times=2 if upload_fails else 0)

    for _ in range(3):
        await cluster.world.write()
        cluster.request_backup()
        await asyncio.sleep(10)

    assert cluster.manifests() != before
    for host in cluster.world.hosts:
        assert sum(snapshot.index > start_index for snapshot in published_snapshots(host)) == 1


@simulated
async def test_the_snapshot_stays_until_its_upload_ends(cluster):
    await start_with_short_retention(cluster, nodes=1)
    host = cluster.world.leader()
    before = cluster.manifests()

    # Each snapshot prunes older ones, which must not make the running backup fail.
    await cluster.world.write()
    cluster.request_backup()
    while cluster.manifests() == before:
        await cluster.call("snapshot")
        assert not host.node.replica.metrics.protected.failures["backup-create"]

    # After the upload, only the snapshots that this test has requested are left.
    await asyncio.sleep(5)
    await cluster.call("snapshot")
    remaining = published_snapshots(host)
    assert remaining
    assert all(snapshot.asked for snapshot in remaining)
