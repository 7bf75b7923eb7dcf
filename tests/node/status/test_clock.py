"""The status reports a log whose time is ahead of the clock.

`@simulated` runs a test in virtual time on a protected `cluster` (tests/node/protection/simulated.py).
"""

import asyncio

import pytest

from tests.campaigns.advice.steps import parse_remedy
from tests.campaigns.protection.world import DAY_S
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration


@simulated
async def test_a_corrected_clock_degrades_the_cluster_until_it_has_caught_up(cluster):
    """Bug: the status was SAFE, although no restore to a time after the correction was possible."""
    clock = cluster.world.clock
    clock.skew_ns += DAY_S * 10**9
    await cluster.start()

    clock.skew_ns -= DAY_S * 10**9
    await asyncio.sleep(60)
    status = await cluster.request_status()
    assert [problem.step for problem in status.problems] == ["clock"]
    assert "--until-index" in status.remedy
    assert status.protection.ok

    cluster.suspend(days=1)
    await cluster.until_safe()


@simulated
async def test_the_remedy_for_a_cluster_sets_the_other_nodes_aside(cluster):
    """Bug: it had no step for them, so they continued the old cluster, and took over the new repository."""
    clock = cluster.world.clock
    clock.skew_ns += DAY_S * 10**9
    await cluster.start(nodes=3)

    clock.skew_ns -= DAY_S * 10**9
    await asyncio.sleep(60)
    status = await cluster.request_status()

    steps = parse_remedy(status.remedy, here="", holds=lambda _: True)
    actions = [(step.words.partition(" ")[0] or step.action, step.nodes) for step in steps]
    leader = (cluster.world.leader().config.node.id,)
    others = tuple(sorted({"n1", "n2", "n3"}.difference(leader)))

    # If the leader stopped first, the others could acknowledge writes that its log lacks.
    assert actions == [("stop", others), ("stop", leader), ("restore", leader), ("rejoin", others)]
