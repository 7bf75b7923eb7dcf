"""A leader tells a directory that was created again from a mount point on which `repo-create` once ran.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. A test
mounts and unmounts a volume by exchanging the storage's `objects`.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.backends import creation_mark
from neumann.backup.files.records import CONFIG
from neumann.format.names import CREATED
from tests.node.protection.simulated import is_protected, simulated
from tests.support.memory_backend import FILE_SYSTEM, MemoryBackend, Storage

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("slow_timers")]

NOTICE_S = 70
"""Within this time, the leader probes its repository, and each follower notes that the cluster uses it."""


def created_now(cluster, *, clock_lag_s=0):
    """Return the files of a directory in which `repo-create` has just run."""
    storage = Storage()
    creation_mark.create(MemoryBackend(storage=storage), cluster.world.clock.wall_ns() - clock_lag_s * 10**9)
    return storage.objects


async def start_on_a_volume(cluster, **settings):
    """Start a cluster on a volume, and return the files of the mount point that it hides."""
    mount_point = created_now(cluster)
    await asyncio.sleep(5)
    cluster.world.storage.objects = created_now(cluster)
    await cluster.start(FILE_SYSTEM, **settings)
    await cluster.segments(1)
    return mount_point


async def assert_refused(cluster):
    """Assert that a write is not protected, and that the directory still has nothing but its mark."""
    await cluster.world.write()
    await asyncio.sleep(NOTICE_S)
    assert not await is_protected(cluster.world.leader())
    assert set(cluster.world.storage.objects) == {CREATED}


async def assert_protected(cluster):
    await cluster.world.write()
    await asyncio.sleep(NOTICE_S)
    assert (await cluster.request_status()).verdict == "SAFE"
    assert cluster.is_uploaded()


@pytest.mark.parametrize("retain_entries", [0, 100_000])
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@simulated
async def test_a_mark_on_the_mount_point_does_not_hide_an_unmount(cluster, restarts, retain_entries):
    """Bug: the leader took the mount point for a new repository, archived into it, and was SAFE."""
    mount_point = await start_on_a_volume(cluster, retain_entries=retain_entries)
    storage = cluster.world.storage
    [host] = cluster.world.hosts

    if restarts:
        await host.stop()
    volume, storage.objects = storage.objects, mount_point
    if restarts:
        await host.boot()
        await asyncio.sleep(10)
    await assert_refused(cluster)

    storage.objects = volume
    await assert_protected(cluster)


@simulated
async def test_new_retention_limits_wait_for_the_volume(cluster):
    """Bug: until the next probe had noticed an unmount, the leader recorded them in the mount point."""
    storage = await cluster.start(FILE_SYSTEM)
    host = cluster.world.leader()
    config = replace(host.config, backup=replace(host.config.backup, keep_full_days=99))

    volume, storage.objects = storage.objects, {}
    host.process.run(host.node.take_config, config)
    await asyncio.sleep(NOTICE_S)
    assert not storage.objects

    storage.objects = volume
    await asyncio.sleep(NOTICE_S)
    assert cluster.repository().get(CONFIG)["backup"]["keep_full_days"] == 99


@simulated
async def test_a_new_leader_that_has_never_seen_the_volume_refuses_the_mount_point(cluster):
    mount_point = await start_on_a_volume(cluster, nodes=3)
    leader = cluster.world.leader()
    followers = [host for host in cluster.world.hosts if host is not leader]
    assert not any(host.disk.exists(host.paths.archived) for host in followers)

    leader.crash(loses_power=True)
    cluster.world.storage.objects = mount_point
    await asyncio.sleep(20)

    await assert_refused(cluster)


@pytest.mark.parametrize("nodes", [1, 3])
@simulated
async def test_a_lost_directory_is_accepted_once_it_is_created_again(cluster, nodes):
    await start_on_a_volume(cluster, nodes=nodes)

    cluster.world.storage.objects = created_now(cluster)

    await assert_protected(cluster)


@simulated
async def test_the_printed_remedy_helps_if_a_wrong_clock_makes_a_new_mark_look_old(cluster):
    await start_on_a_volume(cluster)
    await cluster.emptied()
    cluster.world.storage.objects = created_now(cluster, clock_lag_s=3600)
    await assert_refused(cluster)

    await cluster.follow_remedy(await cluster.request_status())

    await assert_protected(cluster)


@pytest.mark.release
@pytest.mark.parametrize("nodes", [1, 3])
@simulated
async def test_a_directory_may_be_created_long_before_protect_names_it(cluster, nodes):
    world = cluster.world
    prepared = await start_on_a_volume(cluster, nodes=nodes)
    world.storages[cluster.spare].objects = dict(prepared)
    await asyncio.sleep(NOTICE_S)

    # In a cluster, the first node to use the new location has only followed so far.
    leader = world.leader()
    await leader.stop()
    world.location = cluster.spare
    for host in world.hosts:
        backup = replace(world.backup, protect=cluster.spare, repo=cluster.spare)
        host.config = replace(host.config, backup=backup)
        if host is not leader:
            host.process.run(host.node.take_config, host.config)
    await asyncio.sleep(10)
    await leader.boot()
    await asyncio.sleep(10)
    await assert_protected(cluster)

    # From now on, that mark is too old there too.
    world.storage.objects = prepared
    await assert_refused(cluster)
