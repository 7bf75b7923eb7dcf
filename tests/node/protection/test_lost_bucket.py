"""The status reports a bucket that was deleted or wiped, but takes a new bucket for no loss.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.backup.archive import writer
from neumann.error_flags import MISSING_BUCKET
from neumann.errors import NotFound
from tests.node.protection.simulated import is_protected, simulated

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("slow_timers")]

PROBE_S = 70
"""Within this time, the leader probes its bucket, and each follower notes that the cluster uses it."""


async def assert_wiped_until_accepted(cluster):
    """Assert that new writes are protected, and that only the printed remedy ends the report of the loss."""
    await asyncio.sleep(2 * PROBE_S)
    await cluster.world.write()
    assert await is_protected(cluster.world.leader())
    assert cluster.is_uploaded()
    assert await cluster.problem_steps() == {"wiped"}

    await cluster.restart()
    await asyncio.sleep(20)
    status = await cluster.request_status()
    assert [problem.step for problem in status.problems] == ["wiped"]

    await cluster.follow_remedy(status)
    assert (await cluster.request_status()).verdict == "SAFE"


@pytest.mark.parametrize("is_writing", [False, True], ids=["idle", "writing"])
@simulated
async def test_a_wiped_bucket_is_reported_until_an_operator_accepts_it(cluster, is_writing):
    """Bug: the leader refilled the bucket, and was SAFE after seconds, with every earlier backup gone."""
    await cluster.start()
    await cluster.segments(1)

    await cluster.emptied()
    if is_writing:  # This puts a part into the bucket before the leader notices the loss.
        await cluster.world.write()

    await assert_wiped_until_accepted(cluster)


@simulated
async def test_a_slow_wipe_is_reported_although_new_segments_survive_it(cluster):
    storage = await cluster.start()
    await cluster.segments(1)
    cluster.may_be_wiped = True

    # The objects are deleted in the order of their names, while the cluster keeps archiving.
    log = {key for key in storage.objects if key.startswith("wal/")}
    for keys in (storage.objects.keys() - log, log):
        for key in keys:
            storage.objects.pop(key, None)
        await cluster.segments(1)
        await asyncio.sleep(PROBE_S)

    await assert_wiped_until_accepted(cluster)


@simulated
async def test_a_wipe_can_be_accepted_before_the_leader_notices_it(cluster):
    await cluster.start()
    await cluster.segments(1)

    await cluster.emptied()
    writer.write_history(cluster.repository().backend, cluster.world.leader().node.replica.manifest.history)
    await asyncio.sleep(2 * PROBE_S)

    assert (await cluster.request_status()).verdict == "SAFE"


@simulated
async def test_a_leader_that_has_only_followed_notices_the_wipe(cluster):
    await cluster.start(nodes=3)
    await cluster.segments(1)
    await asyncio.sleep(PROBE_S)

    leader = cluster.world.leader()
    leader.crash(loses_power=True)
    await cluster.emptied()
    await asyncio.sleep(20)
    await leader.boot()

    await assert_wiped_until_accepted(cluster)


@simulated
async def test_a_changed_protect_is_no_wipe_but_the_new_bucket_is_watched(cluster):
    world = cluster.world
    await cluster.start()
    await cluster.segments(1)

    world.location = cluster.spare
    [host] = world.hosts
    host.config = replace(
        host.config, backup=replace(world.backup, protect=cluster.spare, repo=cluster.spare)
    )
    host.process.run(host.node.take_config, host.config)
    await asyncio.sleep(PROBE_S)
    assert (await cluster.request_status()).verdict == "SAFE"

    await host.stop()
    await cluster.emptied()
    await host.boot()
    await assert_wiped_until_accepted(cluster)


@simulated
async def test_a_lost_history_file_alone_is_no_wipe(cluster):
    storage = await cluster.start()
    await cluster.segments(1)

    [history] = cluster.keys(".history")
    del storage.objects[history]
    await asyncio.sleep(PROBE_S)

    assert (await cluster.request_status()).verdict == "SAFE"


@simulated
async def test_a_deleted_bucket_is_not_restorable(cluster):
    """Bug: an idle leader kept reporting "restorable up to now", and offered no command."""
    storage = await cluster.start()

    def refuse(operation, key):
        raise NotFound("the bucket does not exist", remedy="check its name", detail={MISSING_BUCKET: True})

    storage.on_request = refuse
    await asyncio.sleep(4)  # A status request then no longer reuses the last probe.
    status = await cluster.request_status()
    assert status.protection.window is None
    assert status.protection.broken
    assert "backup --init" in status.remedy

    # Somebody creates it again.
    storage.on_request = None
    await cluster.emptied()
    await assert_wiped_until_accepted(cluster)
