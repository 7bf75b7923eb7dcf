"""A request for a snapshot survives an election, within limits."""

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


async def request_at(world, role, timeout_s=60.0):
    """Form the cluster, and request a snapshot. Returns the machine that was asked, and the request."""
    leading = await formed(world)
    await write(leading, range(10))
    asked = leading if role == "leader" else next(one for one in world.machines if one is not leading)
    process, node = asked.running
    return asked, asyncio.ensure_future(process.call(node.snapshot(timeout_s)))


async def next_attempt(world, attempts):
    """Wait until a leader is taking the snapshot, and return its machine."""
    replica = await asyncio.wait_for(attempts.get(), LIMIT_S)
    return next(one for one in world.machines if world.replica(one) is replica)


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
        asked, request = await request_at(world, role)
        for _ in range(stalls):
            old_term = world.replica(await next_attempt(world, attempts)).raft.term
            await stall(world.machines)
        taken = await request
        assert taken["term"] > old_term
        assert asked.name in taken["durable_on"]
        assert attempts.qsize() == 1

    world.loop.run(script())


@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_the_old_leader_need_not_respond(world, attempts, fault):
    async def script():
        _, request = await request_at(world, "follower")
        old = await next_attempt(world, attempts)
        if fault == "crash":
            world.crash(old)
        else:
            old.process.stall()
        assert list((await request)["durable_on"]) == [one.name for one in world.machines if one is not old]
        if fault == "freeze":
            old.process.resume()

    world.loop.run(script())


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_the_third_election_ends_the_request(world, attempts, role):
    async def script():
        _, request = await request_at(world, role)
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
        _, request = await request_at(world, role, timeout_s=4.0)
        began_s = world.loop.time()
        await next_attempt(world, attempts)
        await stall(world.machines)
        await next_attempt(world, attempts)
        for machine in world.machines:
            machine.pace.slowness = 1000
        with pytest.raises(OutcomeUnknown):
            await request
        assert world.loop.time() - began_s == pytest.approx(4.0, abs=0.01)

    world.loop.run(script())


def test_the_outcome_stays_unknown_without_a_next_leader(world, attempts):
    """A refusal would promise that no snapshot was taken."""

    async def script():
        asked, request = await request_at(world, "leader", timeout_s=10.0)
        await next_attempt(world, attempts)
        crash_others(world, asked)
        with pytest.raises(OutcomeUnknown):
            await asyncio.wait_for(request, LIMIT_S)

    world.loop.run(script())


@pytest.mark.parametrize("has_quorum", [True, False])
def test_the_request_ends_with_an_unknown_outcome_when_its_node_stops(world, attempts, has_quorum):
    async def script():
        asked, request = await request_at(world, "leader")
        await next_attempt(world, attempts)
        if not has_quorum:
            crash_others(world, asked)
            await asyncio.sleep(3.0)  # The retry now waits for a leader.
        process, node = asked.running
        await process.call(node.stop())
        with pytest.raises(OutcomeUnknown):
            await asyncio.wait_for(request, 1.0)

    world.loop.run(script())


@pytest.mark.integration
def test_the_next_leader_may_take_most_of_the_timeout_to_appear(world, attempts):
    async def script():
        asked, request = await request_at(world, "leader")
        await next_attempt(world, attempts)
        await stall([one for one in world.machines if one is not asked], 50.0)
        assert asked.name in (await request)["durable_on"]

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
