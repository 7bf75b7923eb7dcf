"""The remedies of a serving cluster that lacks a node. Bug: they said to start nodes that were running."""

import asyncio
from dataclasses import replace

import pytest

from neumann.errors import RefusedByState
from neumann.node.lifecycle import readiness
from neumann.node.status.verdict import verdict
from tests.campaigns.advice.rules import needless_starts
from tests.sim.formed import formed, start_alone
from tests.sim.world import World

pytestmark = pytest.mark.integration


def simulate(script):
    with World("missing nodes") as world:
        world.loop.run(script(world))


def unready(machine):
    return readiness.problem(machine.node.host, is_embedded=False)


def remedies(leading):
    return [problem.remedy for problem in verdict(leading.node.replica, None).problems]


def says_to_start(machine, lines):
    return bool(needless_starts(lines, [machine.name], [machine.name]))


@pytest.mark.parametrize("auto_promote", [True, False])
def test_the_learner_of_two_servers_is_to_be_promoted(auto_promote):
    async def script(world):
        n1, n2 = pair = world.machines[:2]
        for machine in pair:
            machine.set_peers(pair)
            raft = replace(machine.config.raft, auto_promote=auto_promote)
            machine.config = replace(machine.config, raft=raft)
            await world.start(machine)
        await asyncio.sleep(4)
        lines = [unready(n1).remedy, unready(n2).remedy, *remedies(n1)]
        assert all("neumann-admin member-promote n2" in line for line in lines)
        assert not says_to_start(n2, lines)

        await world.stop(n2)
        await asyncio.sleep(4)
        assert says_to_start(n2, [unready(n1).remedy])
        assert "member-promote" not in unready(n1).remedy

        await world.start(n2)
        await asyncio.sleep(3)
        await n1.process.call(n1.node.member_promote("n2"))
        assert unready(n1) is None

    simulate(script)


def test_a_silent_member_is_to_be_started_only_while_it_does_not_answer():
    async def script(world):
        leading = await formed(world)
        stray = next(machine for machine in world.machines if machine is not leading)
        await start_alone(world, stray)
        await asyncio.sleep(4)
        assert not says_to_start(stray, remedies(leading))
        leading.set_peers([machine for machine in world.machines if machine is not stray])
        assert not says_to_start(stray, remedies(leading))
        await world.stop(stray)
        await asyncio.sleep(4)
        assert says_to_start(stray, remedies(leading))

    simulate(script)


def test_a_refused_promotion_leads_to_the_health_of_a_node_that_runs():
    async def script(world):
        leading = await formed(world)
        await start_alone(world, world.new_machine("n4", {"n4": "n4:7878"}))
        await leading.process.call(leading.node.member_add("n4", "n4:7878"))
        await asyncio.sleep(3)
        with pytest.raises(RefusedByState) as refused:
            await leading.process.call(leading.node.member_promote("n4"))
        assert "/health" in refused.value.remedy

    simulate(script)
