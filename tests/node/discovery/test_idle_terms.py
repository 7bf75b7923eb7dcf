"""The log of an idle cluster shows when it ran. Bug: after one restart it looked inactive, and was fenced."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from neumann.node.discovery.fencing import was_inactive
from tests.sim.settings import make_config
from tests.sim.world import World

LIMIT_S = 30.0
IDLE_S = 3.0


def simulate(script, nodes, *, has_peers=True):
    def configure(name, peers, random, _):
        config = make_config(name, peers, random, False)
        node = config.node if has_peers else replace(config.node, peers={})
        return replace(config, node=node, snapshot=replace(config.snapshot, interval_s=3600.0))

    async def run():
        await start(world, world.machines)
        await asyncio.sleep(IDLE_S)
        await script(world)
        await world.until(world.is_converged, LIMIT_S, "all replicas equal")
        world.finish_checks()

    with World("idle", nodes, configure=configure) as world:
        world.loop.run(run())


async def start(world, machines):
    for machine in machines:
        await world.start(machine)
    await world.until(world.is_formed, LIMIT_S, "a leader and all voters")


async def idle(world):
    """Let time pass without any entry, and return the middle of it."""
    machine = world.machines[0]
    log = machine.node.replica.raft
    before = log.last
    await asyncio.sleep(IDLE_S)
    middle_ns = machine.clock.true_ns()
    await asyncio.sleep(IDLE_S)
    assert log.last == before
    return middle_ns


def is_fenced_by_a_restore_at(world, time_ns):
    return was_inactive(world.leader().state.term_gaps, time_ns)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("nodes", "has_peers", "order"),
    [
        (1, False, ""),
        (1, True, ""),
        *((3, True, order) for order in ("leader first", "leader last", "together")),
    ],
)
def test_a_cluster_was_active_until_its_clean_stop_and_no_longer(nodes, has_peers, order):
    async def script(world):
        running_ns = await idle(world)
        machines = sorted(world.machines, key=lambda one: one.node.replica.leads == (order == "leader last"))
        if order == "together":
            await asyncio.gather(*map(world.stop, machines))
        else:
            for machine in machines:
                await world.stop(machine)
                await asyncio.sleep(IDLE_S * (order == "leader last"))
        await asyncio.sleep(IDLE_S)
        stopped_ns = world.machines[0].clock.true_ns()
        await asyncio.sleep(IDLE_S)
        await start(world, world.machines)
        assert not is_fenced_by_a_restore_at(world, running_ns)
        assert is_fenced_by_a_restore_at(world, stopped_ns)

    simulate(script, nodes, has_peers=has_peers)


@pytest.mark.integration
def test_a_cluster_was_active_although_its_leader_has_stopped():
    async def script(world):
        running_ns, leading = await idle(world), world.leading()
        await world.stop(leading)
        await start(world, [leading])
        assert not is_fenced_by_a_restore_at(world, running_ns)

    simulate(script, 3)


def test_a_leader_without_a_quorum_stops_in_time():
    async def script(world):
        leading = world.leading()
        for machine in world.machines:
            if machine is not leading:
                world.crash(machine)
        began_s = world.loop.time()
        await world.stop(leading)
        assert world.loop.time() - began_s < leading.config.raft.election_timeout_ms / 1000 + 1
        await start(world, world.machines)

    simulate(script, 3)


@pytest.mark.parametrize("has_peers", [False, True])
@pytest.mark.parametrize("runs_again_s", [0.0, IDLE_S])
def test_a_suspended_node_does_not_claim_to_have_been_active(has_peers, runs_again_s):
    """That would fence the node that was restored in its place."""

    async def script(world):
        (machine,) = world.machines
        machine.process.stall()
        suspended_ns = await idle(world)
        machine.process.resume()
        await asyncio.sleep(runs_again_s)
        await world.stop(machine)
        await start(world, world.machines)
        assert is_fenced_by_a_restore_at(world, suspended_ns)

    simulate(script, 1, has_peers=has_peers)


@pytest.mark.integration
def test_a_cluster_was_active_until_a_leader_transfer():
    async def script(world):
        running_ns, leading = await idle(world), world.leading()
        process, node = leading.running
        await process.call(node.leader_transfer(next(m.name for m in world.machines if m is not leading)))
        await world.until(world.is_formed, LIMIT_S, "the new leader has settled")
        assert not is_fenced_by_a_restore_at(world, running_ns)

    simulate(script, 3)
