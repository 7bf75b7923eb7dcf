"""An empty node waits until it sees its repository, even with --bootstrap.

That keeps an unmounted or unreachable repository from being taken for a first start. Each `Host` is a
simulated machine, `world.storage` is the repository's object store, and sleeps take virtual time.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.backends import creation_mark
from neumann.format import names
from tests.campaigns.protection.booting import PEERS, boot, is_ready, until
from tests.campaigns.protection.world import Host, World
from tests.sim.loop import SimLoop
from tests.support.memory_backend import MemoryBackend

pytestmark = pytest.mark.integration

ALONE = {"n1": PEERS["n1"]}


def simulate(script, peers, *, has_rows=True):
    """Run `script(world, *hosts)` on a stopped cluster that has backups."""

    async def main():
        world = World(loop, 0)
        world.backup = replace(world.backup, restore_if_missing=True, backup_every=86_400, upload_interval=0)
        hosts = world.hosts = [Host(world, world.network, world.config(name, peers)) for name in peers]
        await start(*hosts)
        if has_rows:
            await world.write()
        await asyncio.sleep(10)  # for the first backup
        for host in hosts:
            host.crash(loses_power=False)

        await script(world, *hosts)
        for host in hosts:
            host.crash(loses_power=False)

    with SimLoop() as loop:
        loop.run(main())


async def start(*hosts):
    await boot(hosts)
    await until(lambda: all(map(is_ready, hosts)))


async def assert_waiting(*hosts):
    """Assert that none of these nodes has opened a replica after 30 seconds."""
    await asyncio.sleep(30)
    assert all(host.node.replica is None for host in hosts)


def test_an_empty_cluster_waits_for_its_backups():
    """Bug: three nodes without their disks formed an empty cluster on a mistyped prefix."""

    async def script(world, *hosts):
        # All disks are lost, and the repository looks empty.
        backups = world.storage.objects
        world.storage.objects = {}
        for host in hosts:
            host.replace_disk()

        await boot(hosts)
        await assert_waiting(*hosts)
        assert not world.storage.objects

        world.storage.objects = backups
        await until(lambda: all(map(is_ready, hosts)))
        assert world.leader().node.replica.identity.timeline.counter == 2, "it was restored"

    simulate(script, PEERS)


def test_members_start_and_join_while_the_repository_is_down():
    async def script(world, n1, *others):
        world.storage.is_down = True
        n1.replace_disk()
        await start(n1, *others)

    simulate(script, PEERS, has_rows=False)


def test_a_single_node_with_rows_starts_while_the_repository_is_down():
    async def script(world, n1):
        world.storage.is_down = True
        await start(n1)

    simulate(script, ALONE)


def test_a_waiting_node_starts_when_the_repository_is_created():
    async def script(world, n1):
        world.storage.objects.clear()
        n1.replace_disk()
        await n1.boot()
        await assert_waiting(n1)

        world.storage.objects[names.CREATED] = b"created"
        await until(lambda: is_ready(n1))

    simulate(script, ALONE)


def test_a_cluster_continues_in_a_lost_repository_once_that_is_created_again():
    """Bug: after `repo-create`, the leader still took the directory for an empty mount point."""

    async def script(world, *hosts):
        world.storage.objects.clear()
        await boot(hosts)
        await asyncio.sleep(60)
        assert not world.storage.objects

        backend = MemoryBackend(storage=world.storage)
        creation_mark.create(backend, world.clock.wall_ns())
        await until(lambda: any(key.endswith(names.MANIFEST) for key in world.storage.objects))
        assert creation_mark.is_used(backend)

    simulate(script, PEERS)
