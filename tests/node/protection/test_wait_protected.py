"""The operation behind `Store.wait_protected`, which waits until the repository has all acknowledged writes.

A client polls for that. `poll_protected` is one such request, whose reply has a `problem` until the writes
are protected, and `becomes_protected` continues to poll after a reply.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`is_uploaded()` tells whether a restore would have the last write.
"""

import asyncio

import pytest

from tests.node.protection.simulated import (
    becomes_protected,
    for_bucket_and_directory,
    poll_protected,
    simulated,
)

pytestmark = pytest.mark.integration


@for_bucket_and_directory
@simulated
async def test_a_follower_confirms_a_write_only_after_the_outage(cluster, kind):
    storage = await cluster.start(kind, nodes=3)
    follower = cluster.follower()

    storage.is_down = True
    await cluster.world.write()
    reply = await poll_protected(follower)
    assert reply["problem"]
    assert not await becomes_protected(follower, reply, polls=20)

    storage.is_down = False
    assert await becomes_protected(follower, reply, polls=20)
    assert cluster.is_uploaded()


@simulated
async def test_a_waiting_client_does_not_wait_for_the_upload_interval(cluster):
    await cluster.start(upload_interval=60.0)
    leader = cluster.world.leader()

    for _ in range(3):
        await cluster.world.write()
        assert await becomes_protected(leader, await poll_protected(leader), polls=2)
        assert cluster.is_uploaded()

    # Without a waiting client, the interval applies.
    await cluster.world.write()
    await asyncio.sleep(5)
    assert not cluster.is_uploaded()


@simulated
async def test_a_leader_that_missed_the_first_step_uploads_at_once(cluster):
    """The client's first request went to another leader, so this one only gets a request with an index."""
    await cluster.start(upload_interval=60.0)
    leader = cluster.world.leader()
    await cluster.world.write()
    await asyncio.sleep(5)
    await cluster.world.write()
    assert not cluster.is_uploaded()

    assert await becomes_protected(leader, {"index": leader.node.replica.raft.last.index}, polls=2)
    assert cluster.is_uploaded()
