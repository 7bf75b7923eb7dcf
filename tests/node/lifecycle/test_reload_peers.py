"""A running cluster grows when a reload adds nodes to `peers`."""

import asyncio
from dataclasses import replace

import pytest

from neumann.config import changes
from neumann.node.lifecycle import readiness
from tests.campaigns.protection.booting import boot, is_ready, until
from tests.campaigns.protection.world import Host, World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration

FIVE = {f"n{n}": f"n{n}:7878" for n in range(1, 6)}
THREE = dict(list(FIVE.items())[:3])


def test_new_peers_join_after_a_reload_and_the_voters_stay_ready():
    async def main():
        world = World(loop, 0)
        hosts = [Host(world, world.network, world.config(n, THREE if n in THREE else FIVE)) for n in FIVE]
        old, new = hosts[:3], hosts[3:]
        await boot(hosts)
        await until(lambda: all(map(is_ready, old)))
        await asyncio.sleep(5)
        assert not any(map(is_ready, new))

        restarted = old[2]
        await restarted.stop()
        restarted.config = replace(restarted.config, node=replace(restarted.config.node, peers=FIVE))
        await restarted.boot()
        await until(lambda: readiness.problem(restarted.node.host, is_embedded=True) is None)
        assert len(restarted.node.replica.raft.voters) == 3

        for host in old[:2]:
            diff = changes(host.config, replace(host.config, node=replace(host.config.node, peers=FIVE)))
            assert [change.key for change in diff.taken] == ["[node] peers"]
            host.process.run(lambda host=host, diff=diff: host.node.take_config(diff.config))
            assert is_ready(host)
        await until(lambda: all(map(is_ready, hosts)))
        await until(lambda: len(restarted.node.replica.raft.voters) == 5)

    with SimLoop() as loop:
        loop.run(main())
