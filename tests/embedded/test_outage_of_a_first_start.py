"""The first start of a store outlasts an outage that begins at any of its requests, in virtual time."""

import itertools
from random import Random

import pytest

from tests.campaigns.harmless.outages import OUTAGE_S_MAX
from tests.campaigns.harmless.scenario import UnattendedInstance
from tests.campaigns.instances.world import World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration


def first_start(failing_request, restores):
    """Begin an outage at the request with this number. Return the error of `open`, and whether it began."""
    numbers = itertools.count()

    async def main():
        instance = UnattendedInstance(world.machines[0], world.bucket, Random(0), restores=restores)

        def count_request(operation, key):
            if next(numbers) == failing_request:
                instance.link.fail_for(OUTAGE_S_MAX)

        instance.link.on_request = count_request
        error = await instance.open()
        instance.end()
        return error, next(numbers) > failing_request

    with SimLoop() as loop:
        world = World(loop, Random(0))
        return loop.run(main(), 1000)


@pytest.mark.parametrize("restores", [True, False], ids=["restore_if_missing", "protect alone"])
def test_no_request_of_a_first_start_is_needed_at_once(restores):
    """Bug: the node checks the repository itself, and an outage during that check refused the start."""
    for failing_request in itertools.count():
        error, has_begun = first_start(failing_request, restores)
        assert error is None
        if not has_begun:
            break

    assert failing_request > 0
