"""A rejoin, in which a node gives up its state to join again, continues after its caller was cancelled."""

import asyncio
import gc

import pytest

from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration


def test_its_refusal_is_not_an_unhandled_error():
    """The simulated loop fails on an exception that no task retrieves."""
    world = World("abandoned rejoin")

    async def script():
        await form(world)
        leader = world.leading()
        process, node = leader.running

        # Cancel the caller before the refusal reaches it.
        caller = process.spawn(node.rejoin())  # A leader refuses it.
        await asyncio.sleep(0.000_01)
        assert caller.cancel()
        del caller

        # Let the rejoin end, and free its task, which would report an exception that was never retrieved.
        await asyncio.sleep(10)
        gc.collect()
        await asyncio.sleep(0.1)
        assert world.leading() is leader

    with world:
        world.loop.run(script())
