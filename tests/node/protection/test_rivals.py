"""`wait_protected` and the last `close` succeed only if a restore of `latest` would have the writes.

It may not if a second instance uses the same repository. A conflicting timeline is a *rival*, and an operator
ends a conflict by retiring one side, which stores a marker file.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`is_protected` runs a client's `wait_protected`, and `poll_protected` is a single request of it. A `remedy` in
its reply means that waiting will not help.
"""

import asyncio
import re

import pytest

from neumann.errors import AccessDenied
from neumann.format import names
from neumann.format.status import Status
from neumann.node.lifecycle import seen_rivals
from tests.node.protection.simulated import (
    becomes_protected,
    for_bucket_and_directory,
    is_protected,
    poll_protected,
    simulated,
    start_second_instance,
)
from tests.sim.disk import SimDisk
from tests.support.memory_backend import OBJECT_STORE, MemoryBackend


class NoBackupsAfterRestore(MemoryBackend):
    """Denies the manifests of restored timelines, whose indexes have at least ten digits."""

    def write(self, key, *arguments, **options):
        if re.fullmatch(r"snapshots/\d{10,}-\d+/manifest", key):
            raise AccessDenied(key)
        return super().write(key, *arguments, **options)


async def missing_at_close(host):
    """Stop the node as an embedded `close` does. Return its report of missing writes, if there are any."""
    protection = host.node.host.protector
    replica = host.node.replica
    protection.expect_last_upload(0, retries=True)
    await host.stop()
    return protection.missing_writes(replica)


def restored_disk(world):
    disk = SimDisk()
    world.restore(disk, world.hosts[0].config)
    return disk


@pytest.mark.integration
@for_bucket_and_directory
@pytest.mark.parametrize("writes_again", [False, True])
@simulated
async def test_beside_a_successor_only_the_writes_before_its_fork_are_protected(cluster, kind, writes_again):
    await cluster.start(kind)
    old = cluster.world.leader()
    paths = old.node.paths
    await cluster.world.write()
    assert await is_protected(old)

    # A successor restores, while the old instance keeps running.
    new = await start_second_instance(cluster.world, restored_disk(cluster.world))
    if writes_again:
        await cluster.world.write()

    # Both are protected, unless the old one has written after the fork. It reports the rival in any case.
    assert await is_protected(old) != writes_again
    assert await is_protected(new) != writes_again
    assert "timeline" in await cluster.problem_steps()
    assert bool(await missing_at_close(old)) == writes_again
    assert seen_rivals.read(old.disk, paths) == {str(new.node.replica.identity.timeline)}


@pytest.mark.parametrize("closes", [False, True])
@simulated
async def test_a_retirement_just_after_a_probe_is_noticed(cluster, closes):
    storage = await cluster.start()
    host = cluster.world.leader()
    await cluster.request_status()  # This probes the repository.

    marker = retirement_marker(host)
    storage.objects[marker] = b"retired"
    await cluster.world.write()

    if closes:
        assert await missing_at_close(host)
    else:
        assert not await is_protected(host)
        del storage.objects[marker]
        assert await is_protected(host)


@for_bucket_and_directory
@simulated
async def test_a_part_that_the_segment_of_a_copy_hides_is_not_protected(cluster, kind):
    """A copy of the node's disk runs too. Its sealed segment takes precedence over the original's parts."""
    await cluster.start(kind)
    host = cluster.world.leader()

    await start_second_instance(cluster.world, host.disk.fork().kill())
    await cluster.world.write()

    assert not await becomes_protected(host, {"index": host.node.replica.raft.last.index}, polls=6)
    assert await missing_at_close(host)


@simulated
async def test_concurrent_callers_share_one_listing(cluster):
    storage = await cluster.start()
    host = cluster.world.leader()
    await asyncio.sleep(5)
    await cluster.request_status()
    await cluster.world.write()
    storage.requests.clear()

    results = await asyncio.gather(*(is_protected(host) for _ in range(16)))

    assert all(results)
    assert storage.requests["list"] == 1


@pytest.mark.integration
@pytest.mark.parametrize("lost", [None, "manifest", ".wal", ".part"])
@simulated
async def test_protection_without_a_backup_needs_the_whole_path_through_the_parent(cluster, lost):
    """A restored timeline has no backup yet, so a restore needs the parent's backup and all its log."""
    storage = await cluster.start(backend=NoBackupsAfterRestore)
    await cluster.segments(2)
    await cluster.world.write()
    assert not await missing_at_close(cluster.world.leader())
    disk = restored_disk(cluster.world)

    if lost == "manifest":
        # Otherwise a restore could replay the log from the empty state.
        del storage.objects[cluster.keys(".wal")[0]]
    if lost:
        del storage.objects[cluster.keys(lost)[-1]]

    new = await start_second_instance(cluster.world, disk)
    await cluster.world.write(new)

    assert await is_protected(new) != bool(lost)
    assert bool(await missing_at_close(new)) == bool(lost)


@pytest.mark.integration
@simulated
async def test_a_part_that_is_lost_before_the_first_backup_is_uploaded_again(cluster):
    storage = await cluster.start(backend=NoBackupsAfterRestore)
    await cluster.segments(1)
    assert not await missing_at_close(cluster.world.leader())
    new = await start_second_instance(cluster.world, restored_disk(cluster.world))
    await asyncio.sleep(5)
    await cluster.world.write(new)
    assert await is_protected(new)

    del storage.objects[cluster.keys(".part")[-1]]
    await asyncio.sleep(5)
    assert await is_protected(new)
    assert cluster.is_uploaded()


async def start_conflicting_instances(cluster, kind):
    """Return an old and a new instance, of which the old one has a write that the new one lacks."""
    await cluster.start(kind)
    old = cluster.world.leader()
    await cluster.world.write()
    assert await is_protected(old)
    new = await start_second_instance(cluster.world, restored_disk(cluster.world))
    await cluster.world.write(old)
    await asyncio.sleep(1)
    return old, new


def retirement_marker(host):
    return f"wal/{names.retired_name(host.node.replica.identity.timeline)}"


@for_bucket_and_directory
@simulated
async def test_the_first_step_reports_a_conflict_with_its_remedy(cluster, kind):
    for host in await start_conflicting_instances(cluster, kind):
        for _ in range(2):  # The second call finds its index uploaded, and the conflict known.
            reply = await poll_protected(host)
            status = Status(await host.process.call(host.node.status()))
            [conflict] = [problem for problem in status.protection.problems if problem.step == "timeline"]
            assert reply["remedy"] == conflict.remedy


@simulated
async def test_a_conflict_that_an_operator_has_just_ended_is_not_reported(cluster):
    old, new = await start_conflicting_instances(cluster, OBJECT_STORE)
    reply = await poll_protected(old)
    assert "remedy" in reply

    cluster.world.storage.objects[retirement_marker(new)] = b"retired"

    assert "remedy" not in await poll_protected(old, reply["index"])
    assert await is_protected(old)
    assert "remedy" in await poll_protected(new)


@pytest.mark.integration
@simulated
async def test_a_known_conflict_is_not_reported_during_an_outage(cluster):
    old, _ = await start_conflicting_instances(cluster, OBJECT_STORE)
    assert "remedy" in await poll_protected(old)

    cluster.world.storage.is_down = True
    reply = await poll_protected(old)
    assert reply["problem"]
    assert "remedy" not in reply

    cluster.world.storage.is_down = False
    await asyncio.sleep(2)
    assert "remedy" in await poll_protected(old, reply["index"])
