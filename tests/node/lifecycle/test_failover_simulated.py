"""When the leader's process is killed, its connections close, and the followers elect a new one immediately.

After a loss of power they wait for the election timeout. Closed connections alone depose no leader. `World`
simulates the machines on a virtual clock, and `network.reset` breaks the connections to an address.
"""

import asyncio

import pytest

from neumann.format.command import encode_put, pack_value
from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration

LIMIT_S = 20.0


def run(world, script):
    with world:
        world.loop.run(script())


@pytest.mark.parametrize(("node_count", "loses_power"), [(3, False), (5, False), (3, True)])
def test_only_a_killed_process_is_replaced_before_the_election_timeout(node_count, loses_power):
    world = World("failover", node_count)

    async def script():
        await form(world)
        for number in range(8):
            leading = world.leading()
            process, node = leading.running
            # The leader crashes while some nodes still lack this write.
            await process.call(node.write(encode_put("t", "k", pack_value(number))))

            timers = leading.config.raft
            began_s = world.loop.time()
            world.crash(leading, loses_power)
            await world.until(lambda: world.leader() is not None, LIMIT_S, "another node leads")
            took_ms = 1000 * (world.loop.time() - began_s)

            if loses_power:
                assert took_ms > timers.election_timeout_ms - 2 * timers.heartbeat_ms
            else:
                assert took_ms < timers.election_timeout_ms / 2

            await world.start(leading)
            await world.until(world.is_converged, LIMIT_S, "the old leader follows")

    run(world, script)


def test_connections_that_break_never_depose_a_live_leader():
    world = World("resets")

    async def script():
        leading = await form(world)
        random = world.random("resets")
        term = world.leader().raft.term
        leader_changes_before = [world.replica(machine).metrics.leader_changes for machine in world.machines]

        for _ in range(200):
            world.network.reset(leading.address)
            await asyncio.sleep(random.uniform(0.005, 0.1))

        assert world.leading() is leading
        assert world.leader().raft.term == term
        assert leader_changes_before == [
            world.replica(machine).metrics.leader_changes for machine in world.machines
        ]

    run(world, script)


def test_a_follower_that_cannot_call_its_leader_does_not_depose_it():
    world = World("one follower")

    async def script():
        leading = await form(world)
        term = world.leader().raft.term
        follower = next(machine for machine in world.machines if machine is not leading)

        world.network.cut(follower.name, leading.name)
        for _ in range(10):
            world.network.reset(leading.address)
            await asyncio.sleep(0.4)

        assert world.leading() is leading
        assert world.leader().raft.term == term

    run(world, script)
