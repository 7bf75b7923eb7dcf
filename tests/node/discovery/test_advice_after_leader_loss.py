"""The advice of a node that has just lost its leader rests only on reports that it got since then.

A report is a peer's reply to a probe. Each `Host` is a simulated machine, and sleeps take virtual time.
"""

import asyncio
from dataclasses import replace

import pytest

from tests.campaigns.protection.booting import PEERS, boot, is_ready, until
from tests.campaigns.protection.world import Host, World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration


def simulate(script):
    """Run `script(n1, n2, n3)` five seconds after the cluster has formed."""

    async def main():
        world = World(loop, 0)
        hosts = world.hosts = [Host(world, world.network, world.config(name, PEERS)) for name in PEERS]
        await boot(hosts)
        await until(lambda: all(map(is_ready, hosts)))
        await asyncio.sleep(5)
        await script(*hosts)

    with SimLoop() as loop:
        loop.run(main())


async def remedies(host):
    """Return every remedy that the host's node gives during the next ten seconds."""
    seen = set()
    for _ in range(500):
        _, _, remedy = host.node.serving()
        seen.add(remedy)
        await asyncio.sleep(0.02)
    return seen


@pytest.mark.parametrize("has_peers", [True, False])
def test_the_founder_does_not_take_its_peers_for_empty(has_peers):
    """Bug: n1 used its peers' reports from before the cluster was formed, and advised a restore outright."""

    async def script(n1, *others):
        if not has_peers:
            config = replace(n1.config, node=replace(n1.config.node, peers={}))
            n1.process.run(lambda: n1.node.take_config(config))
        for host in others:
            host.crash(loses_power=False)

        # Any remedy with a command first says to start the peers.
        with_commands = [remedy for remedy in await remedies(n1) if "neumann-admin" in remedy]
        assert with_commands
        assert all(remedy.startswith("start n2 at n2:7878, n3 at n3:7878;") for remedy in with_commands)

    simulate(script)
