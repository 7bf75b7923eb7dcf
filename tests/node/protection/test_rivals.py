"""`wait_protected` and the last `close` beside other instances and earlier timelines, in virtual time."""

import asyncio
import re

import pytest

from neumann.errors import AccessDenied
from neumann.format import names
from neumann.format.status import Status
from neumann.node.protection import seen_rivals
from tests.node.protection.simulated import BOTH, is_protected, simulated, start_other, step, steps
from tests.sim.disk import SimDisk
from tests.support.memory_backend import OBJECT_STORE, MemoryBackend


class NoBackupsAfterRestore(MemoryBackend):
    """Denies the manifests of restored timelines, whose indexes have at least ten digits."""

    def write(self, key, *arguments, **options):
        if re.fullmatch(r"snapshots/\d{10,}-\d+/manifest", key):
            raise AccessDenied(key)
        return super().write(key, *arguments, **options)


async def missing_at_close(host):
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
@BOTH
@pytest.mark.parametrize("writes_again", [False, True])
@simulated
async def test_beside_a_successor_only_the_writes_before_its_fork_are_protected(it, kind, writes_again):
    await it.start(kind)
    old = it.world.leader()
    paths = old.node.paths
    await it.world.write()
    assert await is_protected(old)
    new = await start_other(it.world, restored_disk(it.world))
    if writes_again:
        await it.world.write()
    assert await is_protected(old) != writes_again
    assert await is_protected(new) != writes_again
    assert "timeline" in await it.steps()
    assert bool(await missing_at_close(old)) == writes_again
    assert seen_rivals.read(old.disk, paths) == {str(new.node.replica.identity.timeline)}


@pytest.mark.parametrize("closes", [False, True])
@simulated
async def test_a_retirement_just_after_a_probe_is_noticed(it, closes):
    storage = await it.start()
    host = it.world.leader()
    await it.ask()
    marker = f"wal/{names.retired_name(host.node.replica.identity.timeline)}"
    storage.objects[marker] = b"retired"
    await it.world.write()
    if closes:
        assert await missing_at_close(host)
    else:
        assert not await is_protected(host)
        del storage.objects[marker]
        assert await is_protected(host)


@BOTH
@simulated
async def test_a_part_that_the_segment_of_a_copy_hides_is_not_protected(it, kind):
    await it.start(kind)
    host = it.world.leader()
    await start_other(it.world, host.disk.fork().kill())
    await it.world.write()
    assert not await steps(host, {"index": host.node.replica.raft.last.index}, 6)
    assert await missing_at_close(host)


@simulated
async def test_concurrent_callers_share_one_listing(it):
    storage = await it.start()
    host = it.world.leader()
    await asyncio.sleep(5)
    await it.ask()
    await it.world.write()
    storage.requests.clear()
    assert all(await asyncio.gather(*(is_protected(host) for _ in range(16))))
    assert storage.requests["list"] == 1


@pytest.mark.integration
@pytest.mark.parametrize("lost", [None, "manifest", ".wal", ".part"])
@simulated
async def test_protection_without_a_backup_needs_the_whole_path_through_the_parent(it, lost):
    storage = await it.start(backend=NoBackupsAfterRestore)
    await it.segments(2)
    await it.world.write()
    assert not await missing_at_close(it.world.leader())
    disk = restored_disk(it.world)
    if lost == "manifest":
        del storage.objects[it.keys(".wal")[0]]  # or the log would reach from the empty state
    if lost:
        del storage.objects[it.keys(lost)[-1]]
    new = await start_other(it.world, disk)
    await it.world.write(new)
    assert await is_protected(new) != bool(lost)
    assert bool(await missing_at_close(new)) == bool(lost)


@pytest.mark.integration
@simulated
async def test_a_part_that_is_lost_before_the_first_backup_is_uploaded_again(it):
    storage = await it.start(backend=NoBackupsAfterRestore)
    await it.segments(1)
    assert not await missing_at_close(it.world.leader())
    new = await start_other(it.world, restored_disk(it.world))
    await asyncio.sleep(5)
    await it.world.write(new)
    assert await is_protected(new)
    del storage.objects[it.keys(".part")[-1]]
    await asyncio.sleep(5)
    assert await is_protected(new)
    assert it.is_uploaded()


async def overlap(it, kind):
    """Two instances, of which the older has a write that the newer lacks."""
    await it.start(kind)
    old = it.world.leader()
    await it.world.write()
    assert await is_protected(old)
    new = await start_other(it.world, restored_disk(it.world))
    await it.world.write(old)
    await asyncio.sleep(1)
    return old, new


def retirement_marker(host):
    return f"wal/{names.retired_name(host.node.replica.identity.timeline)}"


@BOTH
@simulated
async def test_the_first_step_reports_a_conflict_with_its_remedy(it, kind):
    for host in await overlap(it, kind):
        for _ in range(2):  # the second call finds its index uploaded, and the conflict known
            reply = await step(host)
            status = Status(await host.process.call(host.node.status()))
            [conflict] = [one for one in status.protection.problems if one.step == "timeline"]
            assert reply["remedy"] == conflict.remedy


@simulated
async def test_a_conflict_that_an_operator_has_just_ended_is_not_reported(it):
    old, new = await overlap(it, OBJECT_STORE)
    reply = await step(old)
    assert "remedy" in reply
    it.world.storage.objects[retirement_marker(new)] = b"retired"
    assert "remedy" not in await step(old, reply["index"])
    assert await is_protected(old)
    assert "remedy" in await step(new)


@pytest.mark.integration
@simulated
async def test_a_known_conflict_is_not_reported_during_an_outage(it):
    old, _ = await overlap(it, OBJECT_STORE)
    assert "remedy" in await step(old)
    it.world.storage.is_down = True
    reply = await step(old)
    assert reply["problem"]
    assert "remedy" not in reply
    it.world.storage.is_down = False
    await asyncio.sleep(2)
    assert "remedy" in await step(old, reply["index"])
