"""A request for a snapshot survives up to two elections, within its timeout.

The node that received the request retries it at the next leader. The response names the nodes that have the
snapshot in `durable_on`. OutcomeUnknown means that a snapshot may or may not have been taken.

`World` simulates three machines on a virtual clock. Suspending all of them with `stall` forces an election.
"""

import asyncio

import pytest

from neumann.errors import OutcomeUnknown
from neumann.node import leader_operations
from tests.sim.formed import LIMIT_S, formed, freeze_leader, write
from tests.sim.world import World


@pytest.fixture
def world():
    with World("snapshot requests") as world:
        yield world


@pytest.fixture
def attempts(monkeypatch):
    """A queue that receives the leader's replica whenever it has proposed a requested snapshot."""
    replicas, wait = asyncio.Queue(), leader_operations.wait_for_snapshot

    def recorded(replica, *arguments):
        replicas.put_nowait(replica)
        return wait(replica, *arguments)

    monkeypatch.setattr(leader_operations, "wait_for_snapshot", recorded)
    return replicas


async def request_snapshot_at(world, role, timeout_s=60.0):
    """Form the cluster, and request a snapshot at the "leader" or a "follower".

    Returns the machine that received the request, and the future of its response.
    """
    leading = await formed(world)
    await write(leading, range(10))
    receiver = (
        leading if role == "leader" else next(machine for machine in world.machines if machine is not leading)
    )
    process, node = receiver.running
    return receiver, asyncio.ensure_future(process.call(node.snapshot(timeout_s)))


async def next_attempt(world, attempts):
    """Wait until a leader is taking the snapshot, and return its machine."""
    replica = await asyncio.wait_for(attempts.get(), LIMIT_S)
    return next(machine for machine in world.machines if world.replica(machine) is replica)


def crash_others(world, survivor):
    for machine in world.machines:
        if machine is not survivor:
            world.crash(machine)


async def stall(machines, seconds=1.5):
    """Suspend these nodes for longer than a leader tolerates."""
    for machine in machines:
        machine.process.stall()
    await asyncio.sleep(seconds)
    for machine in machines:
        machine.process.resume()


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("stalls", [1, 2])
def test_the_next_leader_takes_the_snapshot(world, attempts, role, stalls):
    async def script():
        receiver, request = await request_snapshot_at(world, role)

        for _ in range(stalls):
            old_term = world.replica(await next_attempt(world, attempts)).raft.term
            await stall(world.machines)

        snapshot = await request
        assert snapshot["term"] > old_term
        assert receiver.name in snapshot["durable_on"]
        assert attempts.qsize() == 1, "one further attempt succeeded"

    world.loop.run(script())


@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_the_old_leader_need_not_respond(world, attempts, fault):
    async def script():
        _, request = await request_snapshot_at(world, "follower")
        old_leader = await next_attempt(world, attempts)

        if fault == "crash":
            world.crash(old_leader)
        else:
            old_leader.process.stall()

        durable_on = (await request)["durable_on"]
        assert list(durable_on) == [machine.name for machine in world.machines if machine is not old_leader]
        if fault == "freeze":
            old_leader.process.resume()

    world.loop.run(script())


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_the_third_election_ends_the_request(world, attempts, role):
    async def script():
        _, request = await request_snapshot_at(world, role)

        for _ in range(3):
            await next_attempt(world, attempts)
            await stall(world.machines)

        with pytest.raises(OutcomeUnknown):
            await request
        assert attempts.empty()

    world.loop.run(script())


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_the_election_counts_towards_the_timeout(world, attempts, role):
    async def script():
        _, request = await request_snapshot_at(world, role, timeout_s=4.0)
        began_s = world.loop.time()

        await next_attempt(world, attempts)
        await stall(world.machines)
        await next_attempt(world, attempts)
        # The second attempt is too slow to finish.
        for machine in world.machines:
            machine.pace.slowness = 1000

        with pytest.raises(OutcomeUnknown):
            await request
        assert world.loop.time() - began_s == pytest.approx(4.0, abs=0.01)

    world.loop.run(script())


def test_the_outcome_stays_unknown_without_a_next_leader(world, attempts):
    """A refusal would promise that no snapshot was taken."""

    async def script():
        receiver, request = await request_snapshot_at(world, "leader", timeout_s=10.0)
        await next_attempt(world, attempts)
        crash_others(world, receiver)

        with pytest.raises(OutcomeUnknown):
            await asyncio.wait_for(request, LIMIT_S)

    world.loop.run(script())


@pytest.mark.parametrize("has_quorum", [True, False])
def test_the_request_ends_with_an_unknown_outcome_when_its_node_stops(world, attempts, has_quorum):
    async def script():
        receiver, request = await request_snapshot_at(world, "leader")
        await next_attempt(world, attempts)
        if not has_quorum:
            crash_others(world, receiver)
            await asyncio.sleep(3.0)  # The retry now waits for a leader.

        process, node = receiver.running
        await process.call(node.stop())
        with pytest.raises(OutcomeUnknown):
            await asyncio.wait_for(request, 1.0)

    world.loop.run(script())


@pytest.mark.integration
def test_the_next_leader_may_take_most_of_the_timeout_to_appear(world, attempts):
    async def script():
        receiver, request = await request_snapshot_at(world, "leader")
        await next_attempt(world, attempts)
        # The followers are suspended for 50 s of the 60 s timeout.
        await stall([machine for machine in world.machines if machine is not receiver], seconds=50.0)

        assert receiver.name in (await request)["durable_on"]

    world.loop.run(script())


def test_a_request_that_only_starts_the_snapshot_is_retried_too(world, attempts):
    async def script():
        frozen, (follower, _) = await freeze_leader(world)
        process, node = follower.running

        started = await process.call(node.admin.run("snapshot", wait=False))

        index = int(started["id"].partition("-")[0])
        await world.until(lambda: node.replica.snapshots.find(index), LIMIT_S, "the snapshot is taken")
        assert attempts.qsize() == 1
        frozen.resume()

    world.loop.run(script())
