"""Tests the helpers of `World`, the simulated cluster, on which other tests rely."""

import pytest

from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration


def test_leading_fails_without_a_leader() -> None:
    """Bug: it returned the first machine that was down, whose missing replica matched the missing leader."""
    with World("no leader") as world:
        leader = world.loop.run(form(world))
        assert world.leading() is leader

        world.crash(leader)

        with pytest.raises(AssertionError, match="there is no leader"):
            world.leading()
