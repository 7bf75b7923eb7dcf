"""A compaction that was chosen, but not installed, before a restart is completed by the next run.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.storage.store.helper_jobs import MERGE
from tests.campaigns.protection.world import Host
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration


class SlowMerges:
    """Wraps a node's jobs so that a merge takes longer than a start."""

    def __init__(self, jobs):
        self._jobs = jobs
        self.close = jobs.close

    async def run(self, function, params, *, is_idle=False):
        await asyncio.sleep(20 if function == MERGE else 0)
        return await self._jobs.run(function, params, is_idle=is_idle)


class SlowHost(Host):
    def env(self, process):
        env = super().env(process)
        return replace(env, jobs=SlowMerges(env.jobs))


@pytest.mark.parametrize("nodes", [1, 3])
@simulated
async def test_the_first_snapshot_of_the_next_run_installs_it_on_every_node(cluster, nodes):
    await cluster.start(nodes=nodes)
    world = cluster.world

    # Take snapshots until one chooses a compaction, and stop before the next would install it.
    while world.leader().node.replica.manifest.compaction is None:
        await world.write()
        await cluster.call("snapshot", 60)
    manifest_before = world.leader().node.replica.manifest
    await asyncio.sleep(5)
    await asyncio.gather(*(host.stop() for host in world.hosts))

    # Restart with slow merges, and take a snapshot as soon as there is a leader.
    for position, old in enumerate(world.hosts):
        world.hosts[position] = SlowHost(world, world.network, old.config)
        world.hosts[position].disk = old.disk
    await asyncio.gather(*(host.boot() for host in world.hosts))
    while world.leader() is None:
        await asyncio.sleep(0.1)
    await cluster.call("snapshot", 60)
    await asyncio.sleep(5)

    # All nodes have the same table files, and fewer than before.
    [tables] = {host.node.replica.manifest.tables for host in world.hosts}
    assert len(tables) < len(manifest_before.tables)
