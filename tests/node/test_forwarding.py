"""How a forwarded request ends if the leader refuses its node, or is frozen and keeps its connections open.

`World` simulates three machines on a virtual clock. `freeze_leader` forms their cluster, suspends the
leader's process, and returns it with the followers. `process.call` runs a coroutine in a simulated process.
"""

import asyncio

import pytest

from neumann.errors import OutcomeUnknown, Unavailable
from neumann.storage.machine.outcome import Outcome
from tests.sim.formed import LIMIT_S, formed, freeze_leader, put_command, write
from tests.sim.world import World


def test_the_wait_ends_a_second_after_another_leader_is_known():
    """One of the two followers becomes that leader itself."""
    world = World("frozen")

    async def script():
        frozen, followers = await freeze_leader(world)

        requests = []
        for process, node in (follower.running for follower in followers):
            operations = [node.restore_point("p"), *(node.write(put_command(key)) for key in range(16))]
            requests += [asyncio.ensure_future(process.call(operation)) for operation in operations]

        # The requests still wait 0.7 s after the election, and have all failed after 1.3 s.
        await world.until(
            lambda: any(world.replica(machine).leads for machine in followers), LIMIT_S, "a new leader"
        )
        await asyncio.sleep(0.7)
        assert not any(request.done() for request in requests)
        await asyncio.sleep(0.6)
        assert all(request.done() for request in requests)
        assert all(type(request.exception()) is OutcomeUnknown for request in requests)

        # New writes succeed through both nodes.
        for follower in followers:
            await write(follower, range(1))
        frozen.resume()

    with world:
        world.loop.run(script())


def test_the_wait_continues_while_no_other_leader_is_known():
    world = World("frozen without a successor")

    async def script():
        frozen, (follower, other) = await freeze_leader(world)
        world.crash(other)  # The remaining follower cannot win an election alone.

        process, node = follower.running
        request = asyncio.ensure_future(process.call(node.write(put_command(1))))
        await asyncio.sleep(3.0)
        assert not request.done()

        frozen.resume()
        _, outcome = await request
        assert outcome == Outcome.APPLIED

    with world:
        world.loop.run(script())


def test_a_caller_can_still_cancel_its_request():
    world = World("frozen and cancelled")

    async def script():
        frozen, (follower, _) = await freeze_leader(world)

        process, node = follower.running
        with pytest.raises(TimeoutError):
            await process.call(asyncio.wait_for(node.write(put_command(1)), 0.2))

        frozen.resume()

    with world:
        world.loop.run(script())


@pytest.mark.parametrize(
    ("method", "params"),
    [
        pytest.param("turn", ("job", 1, None, 0.0, 0), id="the turn of a lock"),
        pytest.param("restore_point", ("p",), id="an admin operation"),
    ],
)
def test_a_node_that_the_leader_refuses_is_unavailable(method, params):
    """Bug: a node that was just removed passed the leader's Unauthorized on to its own client."""
    world = World("removed")

    async def script():
        leading = await formed(world)
        removed = next(machine for machine in world.machines if machine is not leading)
        await write(removed, range(1))  # It has now verified its connection to the leader.

        # After the removal, the leader no longer accepts the node's certificate.
        world.network.certified.add(removed.name)
        staying = [machine for machine in world.machines if machine is not removed]
        leading.set_peers(staying)
        process, node = leading.running
        await process.call(node.call("op.member_remove", ({"id": removed.name},)))

        # The node has not learned of its removal yet, and still forwards.
        assert world.replica(removed).leader_elsewhere
        process, node = removed.running
        with pytest.raises(Unavailable):
            await process.call(node.call(method, params))

    with world:
        world.loop.run(script())
