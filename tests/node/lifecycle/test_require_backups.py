"""With `require_backups`, an empty or unused node waits until it sees its backups, even with --bootstrap.

That keeps an unmounted or unreachable repository from being taken for a first start. Each `Host` is a
simulated machine, `world.storage` is the repository's object store, and sleeps take virtual time.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.format import names
from tests.campaigns.protection.booting import PEERS, boot, is_ready, until
from tests.campaigns.protection.world import Host, World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration

ALONE = {"n1": PEERS["n1"]}


def simulate(script, peers, *, has_rows=True):
    """Run `script(world, *hosts)` on a stopped cluster that has backups, and now gets `require_backups`."""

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
            configure(host, require_backups=True)

        await script(world, *hosts)
        for host in hosts:
            host.crash(loses_power=False)

    with SimLoop() as loop:
        loop.run(main())


def configure(host, **backup_keys):
    host.config = replace(host.config, backup=replace(host.config.backup, **backup_keys))


async def start(*hosts):
    await boot(hosts)
    await until(lambda: all(map(is_ready, hosts)))


async def assert_waiting(*hosts):
    """Assert that none of these nodes has opened a replica after 30 seconds."""
    await asyncio.sleep(30)
    assert all(host.node.replica is None for host in hosts)


@pytest.mark.parametrize("visible", [[], [f"{names.CLAIM}/{names.CLAIM_OWNER}"]], ids=["empty", "claimed"])
def test_an_empty_cluster_waits_for_its_backups(visible):
    async def script(world, *hosts):
        # All disks are lost, and the repository shows at most its claim.
        backups = world.storage.objects
        world.storage.objects = {key: backups[key] for key in visible}
        for host in hosts:
            host.replace_disk()

        await boot(hosts)
        await assert_waiting(*hosts)
        assert list(world.storage.objects) == visible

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


def test_an_unused_store_waits_until_it_sees_its_own_backups():
    async def script(world, n1):
        world.storage.is_down = True
        await n1.boot()
        await assert_waiting(n1)

        world.storage.is_down = False
        await until(lambda: is_ready(n1))

    simulate(script, ALONE, has_rows=False)


def test_an_unused_store_does_not_start_beside_the_backups_of_another_cluster():
    async def script(world, n1):
        # A start without protection leaves an unused store.
        protected = n1.config
        n1.replace_disk()
        configure(n1, protect="", restore_if_missing=False, require_backups=False)
        await start(n1)
        n1.crash(loses_power=False)

        n1.config = protected
        await n1.boot()
        await assert_waiting(n1)

    simulate(script, ALONE)


def test_a_reload_without_the_setting_allows_a_first_start():
    async def script(world, n1):
        world.storage.objects.clear()
        n1.replace_disk()
        await n1.boot()
        await assert_waiting(n1)

        configure(n1, require_backups=False)
        n1.process.run(n1.node.take_config, n1.config)
        await until(lambda: is_ready(n1))

    simulate(script, ALONE)
