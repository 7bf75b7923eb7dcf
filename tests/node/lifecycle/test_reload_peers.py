"""A running cluster grows when a reload of the configuration adds nodes to `peers`.

Each `Host` is a simulated machine, and sleeps take virtual time. `is_ready` is a node's readiness check.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.config import changes
from neumann.node.lifecycle import readiness
from tests.campaigns.protection.booting import boot, is_ready, until
from tests.campaigns.protection.world import Host, World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration

FIVE_PEERS = {f"n{n}": f"n{n}:7878" for n in range(1, 6)}
THREE_PEERS = dict(list(FIVE_PEERS.items())[:3])


def test_new_peers_join_after_a_reload_and_the_voters_stay_ready():
    async def main():
        # n1 to n3 form a cluster. They do not list n4 and n5, which therefore wait.
        world = World(loop, 0)
        hosts = [
            Host(world, world.network, world.config(n, THREE_PEERS if n in THREE_PEERS else FIVE_PEERS))
            for n in FIVE_PEERS
        ]
        old_hosts, new_hosts = hosts[:3], hosts[3:]
        await boot(hosts)
        await until(lambda: all(map(is_ready, old_hosts)))
        await asyncio.sleep(5)
        assert not any(map(is_ready, new_hosts))

        # n3 restarts with five peers. It would be ready as an embedded store, with the three voters.
        restarted = old_hosts[2]
        await restarted.stop()
        restarted.config = replace(restarted.config, node=replace(restarted.config.node, peers=FIVE_PEERS))
        await restarted.boot()
        await until(lambda: readiness.problem(restarted.node.host, is_embedded=True) is None)
        assert len(restarted.node.replica.raft.voters) == 3

        # n1 and n2 reload, and stay ready. Then the new nodes join.
        for host in old_hosts[:2]:
            diff = changes(
                host.config, replace(host.config, node=replace(host.config.node, peers=FIVE_PEERS))
            )
            assert [change.key for change in diff.taken] == ["[node] peers"]
            host.process.run(lambda host=host, diff=diff: host.node.take_config(diff.config))
            assert is_ready(host)
        await until(lambda: all(map(is_ready, hosts)))
        await until(lambda: len(restarted.node.replica.raft.voters) == 5)

    with SimLoop() as loop:
        loop.run(main())
