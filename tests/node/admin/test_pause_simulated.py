"""Writes that arrive while a pause is being committed keep their serials."""

import asyncio

import pytest

from neumann.errors import NeumannError, Paused
from neumann.format.command import encode_open, with_session
from neumann.storage.machine.outcome import Outcome
from tests.sim.formed import LIMIT_S, formed, put_command
from tests.sim.world import World


@pytest.mark.parametrize("event", ["none", "the operator disconnects", "the leader is isolated"])
def test_a_write_that_follows_a_pause_succeeds_when_it_is_retried(event):
    world = World("pause")

    async def script():
        leading = await formed(world)
        process, node = leading.running
        session, _ = await process.call(node.write(encode_open()))
        commands = [with_session(put_command(serial), session, serial) for serial in range(1, 17)]

        async def pause_and_write():
            pausing = asyncio.create_task(node.pause_writes(max_s=1.0))
            while not node.replica.proposer.pending_specials:
                await asyncio.sleep(0)
            if event == "the operator disconnects":
                pausing.cancel()
            _, *responses = await asyncio.gather(pausing, *map(node.write, commands), return_exceptions=True)
            return responses

        refusal = Paused
        if event == "the leader is isolated":
            world.network.isolate(leading.name, [one.name for one in world.machines if one is not leading])
            refusal = NeumannError
        responses = await process.call(pause_and_write())
        assert all(isinstance(one, refusal) and one.http_status == 503 for one in responses), responses
        world.network.heal()
        await world.until(lambda: world.is_converged() and not node.replica.state.pause, LIMIT_S, "resumed")
        for command in commands:
            _, outcome = await process.call(node.write(command))
            assert outcome == Outcome.APPLIED

    with world:
        world.loop.run(script())
