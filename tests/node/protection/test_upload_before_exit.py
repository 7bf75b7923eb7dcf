"""An embedded store uploads its log when the application begins to exit, and keeps serving afterwards.

Later exit handlers may delete the data directory, which is called the *cleanup*. The node `expects_cleanup`
while that would lose no write. SHUTDOWN_S is the time that it may spend on a last upload.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`is_uploaded()` tells whether a restore would have the last write.
"""

import asyncio

import pytest

from neumann.embedded.closing import upload_before_exit
from neumann.errors import Unavailable
from neumann.node.replica.archive.archiving import SHUTDOWN_S
from tests.node.protection.simulated import for_bucket_and_directory, simulated

pytestmark = pytest.mark.integration


async def begin_exit(host, is_exiting=lambda: True):
    await host.process.call(upload_before_exit(host.node, is_exiting))


@for_bucket_and_directory
@pytest.mark.parametrize("nodes", [1, 3])
@simulated
async def test_it_uploads_at_once_and_then_returns_to_the_interval(cluster, kind, nodes):
    await cluster.start(kind, nodes=nodes, upload_interval=30.0)
    await cluster.world.write()

    await asyncio.gather(*(begin_exit(cluster.world.leader()) for _ in range(16)))
    assert cluster.is_uploaded()

    # Later writes wait for the upload interval again.
    for _ in range(2):  # The first write after a pause is uploaded immediately.
        await asyncio.sleep(1)
        await cluster.world.write()
    await asyncio.sleep(5)
    assert not cluster.is_uploaded()


@for_bucket_and_directory
@simulated
async def test_the_last_member_uploads_without_a_quorum(cluster, kind):
    await cluster.start(kind, nodes=3)
    last = cluster.world.leader()

    # The leader loses its quorum while it has a write that it could not upload.
    cluster.world.storage.is_down = True
    await cluster.world.write()
    await asyncio.gather(*(host.stop() for host in cluster.world.hosts if host is not last))
    await asyncio.sleep(5)
    cluster.world.storage.is_down = False
    assert not last.node.replica.leads
    assert not cluster.is_uploaded()

    await begin_exit(last)
    assert cluster.is_uploaded()


@simulated
async def test_a_follower_leaves_later_writes_to_its_leader(cluster):
    await cluster.start(nodes=3)
    follower = cluster.follower()

    await begin_exit(follower)
    await cluster.world.write()
    await asyncio.sleep(1)

    assert follower.node.replica.archiving.expects_cleanup


@pytest.mark.parametrize("writes", [False, True])
@simulated
async def test_a_repository_that_hangs_is_awaited_only_once(cluster, writes):
    await cluster.start()
    [host] = cluster.world.hosts
    cluster.world.link.is_hanging = True
    await asyncio.sleep(5)

    started_s = cluster.world.loop.time()
    if writes:
        await cluster.world.write()
        with pytest.raises(Unavailable):
            await begin_exit(host)
    else:
        await begin_exit(host)
    await host.stop()

    assert cluster.world.loop.time() - started_s < SHUTDOWN_S + 3  # The stop makes one last attempt.


@pytest.mark.usefixtures("slow_timers")
@simulated
async def test_a_cleanup_is_expected_until_a_write_or_another_application(cluster):
    await cluster.start()
    [host] = cluster.world.hosts
    archiving = host.node.replica.archiving

    await begin_exit(host)
    await asyncio.sleep(600)
    assert archiving.expects_cleanup

    await cluster.world.write()
    assert not archiving.expects_cleanup

    # The exit of one application does not count once another one has attached to the node.
    newcomers = []
    await begin_exit(host, is_exiting=lambda: not newcomers)
    assert archiving.expects_cleanup
    newcomers.append("worker")
    assert not archiving.expects_cleanup


@simulated
async def test_the_first_backup_of_a_new_store_does_not_run_beside_the_cleanup(cluster):
    [host] = cluster.create_hosts()
    await host.boot()

    # The backup and its expiry are finished before any cleanup can begin.
    await begin_exit(host)
    assert cluster.keys("/manifest")
    assert cluster.keys("expiry.json")
