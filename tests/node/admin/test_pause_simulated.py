"""Writes that are refused while a pause is being committed can be retried under the same serial.

A serial numbers a write within a client's session. `World` simulates a cluster of three machines.
"""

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
            """Send all writes just after the pause is proposed, and return their errors."""
            pausing = asyncio.create_task(node.pause_writes(max_s=1.0))
            while not node.replica.proposer.pending_specials:
                await asyncio.sleep(0)
            if event == "the operator disconnects":
                pausing.cancel()
            _, *responses = await asyncio.gather(pausing, *map(node.write, commands), return_exceptions=True)
            return responses

        # Each write gets a retryable refusal.
        refusal = Paused
        if event == "the leader is isolated":
            world.network.isolate(leading.name, [m.name for m in world.machines if m is not leading])
            refusal = NeumannError
        responses = await process.call(pause_and_write())
        for response in responses:
            assert isinstance(response, refusal), responses
            assert response.http_status == 503, responses

        # After the pause has expired, each retry is applied.
        world.network.heal()
        await world.until(lambda: world.is_converged() and not node.replica.state.pause, LIMIT_S, "resumed")
        for command in commands:
            _, outcome = await process.call(node.write(command))
            assert outcome == Outcome.APPLIED

    with world:
        world.loop.run(script())
