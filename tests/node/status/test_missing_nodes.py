"""The remedies of a serving cluster that lacks a voter. Bug: they said to start nodes that were running.

`World` simulates the machines on a virtual clock. `start_alone` gives a machine an empty disk, on which it
forms a cluster of its own: it then responds to probes, but is no longer a member.
"""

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


def readiness_problem(machine):
    """Return why the node is not ready, or None."""
    return readiness.problem(machine.node.host, is_embedded=False)


def remedies(leader):
    return [problem.remedy for problem in verdict(leader.node.replica, None).problems]


def says_to_start(machine, remedy_texts):
    """Return whether any of these remedies says to start this machine's node."""
    return bool(needless_starts(remedy_texts, [machine.name], [machine.name]))


@pytest.mark.parametrize("auto_promote", [True, False])
def test_the_learner_of_two_servers_is_to_be_promoted(auto_promote):
    async def script(world):
        # Of two servers, n2 stays a learner. The remedy is to promote it.
        pair = world.machines[:2]
        n1, n2 = pair
        for machine in pair:
            machine.set_peers(pair)
            raft = replace(machine.config.raft, auto_promote=auto_promote)
            machine.config = replace(machine.config, raft=raft)
            await world.start(machine)
        await asyncio.sleep(4)
        remedy_texts = [readiness_problem(n1).remedy, readiness_problem(n2).remedy, *remedies(n1)]
        assert all("neumann-admin member-promote n2" in line for line in remedy_texts)
        assert not says_to_start(n2, remedy_texts)

        # Only while n2 is down, the remedy is to start it.
        await world.stop(n2)
        await asyncio.sleep(4)
        assert says_to_start(n2, [readiness_problem(n1).remedy])
        assert "member-promote" not in readiness_problem(n1).remedy

        # The promotion ends the problem.
        await world.start(n2)
        await asyncio.sleep(3)
        await n1.process.call(n1.node.member_promote("n2"))
        assert readiness_problem(n1) is None

    simulate(script)


def test_a_silent_member_is_to_be_started_only_while_it_does_not_answer():
    async def script(world):
        leader = await formed(world)
        stray = next(machine for machine in world.machines if machine is not leader)
        await start_alone(world, stray)
        await asyncio.sleep(4)

        assert not says_to_start(stray, remedies(leader))

        # That holds also if the leader's `peers` no longer lists it.
        leader.set_peers([machine for machine in world.machines if machine is not stray])
        assert not says_to_start(stray, remedies(leader))

        await world.stop(stray)
        await asyncio.sleep(4)
        assert says_to_start(stray, remedies(leader))

    simulate(script)


def test_a_refused_promotion_leads_to_the_health_of_a_node_that_runs():
    async def script(world):
        leader = await formed(world)
        await start_alone(world, world.new_machine("n4", {"n4": "n4:7878"}))
        await leader.process.call(leader.node.member_add("n4", "n4:7878"))
        await asyncio.sleep(3)

        with pytest.raises(RefusedByState) as refused:
            await leader.process.call(leader.node.member_promote("n4"))
        assert "/health" in refused.value.remedy

    simulate(script)
