"""The operation behind `Store.wait_protected`, in virtual time."""

import asyncio

import pytest

from tests.node.protection.simulated import BOTH, simulated, step, steps

pytestmark = pytest.mark.integration


@BOTH
@simulated
async def test_a_follower_confirms_a_write_only_after_the_outage(it, kind):
    storage = await it.start(kind, nodes=3)
    follower = next(host for host in it.world.hosts if host is not it.world.leader())
    storage.is_down = True
    await it.world.write()
    reply = await step(follower)
    assert reply["problem"]
    assert not await steps(follower, reply, 20)
    storage.is_down = False
    assert await steps(follower, reply, 20)
    assert it.is_uploaded()


@simulated
async def test_a_waiting_client_does_not_wait_for_the_upload_interval(it):
    await it.start(upload_interval=60.0)
    leader = it.world.leader()
    for _ in range(3):
        await it.world.write()
        assert await steps(leader, await step(leader), 2)
        assert it.is_uploaded()
    await it.world.write()
    await asyncio.sleep(5)
    assert not it.is_uploaded()


@simulated
async def test_a_leader_that_missed_the_first_step_uploads_at_once(it):
    await it.start(upload_interval=60.0)
    leader = it.world.leader()
    await it.world.write()
    await asyncio.sleep(5)
    await it.world.write()
    assert not it.is_uploaded()
    assert await steps(leader, {"index": leader.node.replica.raft.last.index}, 2)
    assert it.is_uploaded()
