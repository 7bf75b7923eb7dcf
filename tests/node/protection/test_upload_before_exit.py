"""The last upload of a node that keeps serving, and its time limits, in virtual time."""

import asyncio

import pytest

from neumann.embedded.closing import upload_before_exit
from neumann.errors import Unavailable
from neumann.node.replica.archive.archiving import SHUTDOWN_S
from tests.node.protection.simulated import BOTH, simulated

pytestmark = pytest.mark.integration


async def begin_exit(host, is_exiting=lambda: True):
    await host.process.call(upload_before_exit(host.node, is_exiting))


@BOTH
@pytest.mark.parametrize("nodes", [1, 3])
@simulated
async def test_it_uploads_at_once_and_then_returns_to_the_interval(it, kind, nodes):
    await it.start(kind, nodes=nodes, upload_interval=30.0)
    await it.world.write()
    await asyncio.gather(*(begin_exit(it.world.leader()) for _ in range(16)))
    assert it.is_uploaded()
    for _ in range(2):  # The first write after a pause is uploaded immediately.
        await asyncio.sleep(1)
        await it.world.write()
    await asyncio.sleep(5)
    assert not it.is_uploaded()


@BOTH
@simulated
async def test_the_last_member_uploads_without_a_quorum(it, kind):
    await it.start(kind, nodes=3)
    last = it.world.leader()
    it.world.storage.is_down = True
    await it.world.write()
    await asyncio.gather(*(host.stop() for host in it.world.hosts if host is not last))
    await asyncio.sleep(5)
    it.world.storage.is_down = False
    assert not last.node.replica.leads
    assert not it.is_uploaded()
    await begin_exit(last)
    assert it.is_uploaded()


@simulated
async def test_a_follower_leaves_later_writes_to_its_leader(it):
    await it.start(nodes=3)
    follower = next(host for host in it.world.hosts if host is not it.world.leader())
    await begin_exit(follower)
    await it.world.write()
    await asyncio.sleep(1)
    assert follower.node.replica.archiving.expects_cleanup


@pytest.mark.parametrize("writes", [False, True])
@simulated
async def test_a_repository_that_hangs_is_awaited_twice_only_for_missing_writes(it, writes):
    await it.start()
    [host] = it.world.hosts
    it.world.link.is_black = True
    await asyncio.sleep(5)
    started_s = it.world.loop.time()
    if writes:
        await it.world.write()
        with pytest.raises(Unavailable):
            await begin_exit(host)
    else:
        await begin_exit(host)
    await host.stop()
    assert it.world.loop.time() - started_s < (2 if writes else 1) * SHUTDOWN_S + 1


@simulated
async def test_a_cleanup_is_expected_until_a_write_or_another_application(it):
    await it.start()
    [host], newcomers = it.world.hosts, []
    archiving = host.node.replica.archiving
    await begin_exit(host)
    await asyncio.sleep(600)
    assert archiving.expects_cleanup
    await it.world.write()
    assert not archiving.expects_cleanup
    await begin_exit(host, is_exiting=lambda: not newcomers)
    assert archiving.expects_cleanup
    newcomers.append("worker")
    assert not archiving.expects_cleanup


@simulated
async def test_the_first_backup_of_a_new_store_does_not_run_beside_the_cleanup(it):
    [host] = it.create_hosts()
    await host.boot()
    await begin_exit(host)
    assert it.keys("/manifest")
    assert it.keys("expiry.json")
