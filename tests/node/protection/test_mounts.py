"""The status of a leader whose repository is a mount that hangs, or that other programs write to."""

import asyncio
from random import Random

import pytest

from neumann.backup.restorable import losses
from tests.campaigns.protection import mounts
from tests.node.protection.simulated import simulated
from tests.support.memory_backend import FILE_SYSTEM


@simulated
async def test_a_repository_that_hangs_from_the_start_is_reported(it):
    [host] = it.create_hosts(FILE_SYSTEM)
    await host.boot()
    it.world.link.is_black = True
    await asyncio.sleep(10)
    assert await it.steps() == {"starting"}
    await asyncio.sleep(10)
    assert await it.steps() == {"probe"}
    it.world.link.is_black = False
    await it.heals()


@simulated
async def test_the_directories_of_deleted_backups_are_neither_bases_nor_damage(it):
    storage = await it.start(FILE_SYSTEM)
    backup = (await it.ask()).protection.last_backup
    deleted = frozenset(f"{index}-1" for index in range(100, 110))
    storage.objects |= {f"snapshots/{name}/@eaDir/x": b"x" for name in deleted}
    losses._write(it.world.direct()[1], losses.Losses(backups=deleted))
    [host] = it.world.hosts
    await host.stop()
    await host.boot()
    protection = (await it.until_safe()).protection
    assert protection.last_backup == backup
    assert protection.damage is None


@pytest.mark.integration
@simulated
async def test_backups_expire_beside_foreign_files_and_with_windows_names(it):
    it.world.storage.has_windows_names = True
    storage = await it.start(FILE_SYSTEM, keep_snapshot_days=1, keep_full_days=1, keep_weekly_days=1)
    other_programs = asyncio.create_task(mounts.leave_foreign_files(it.world, Random(1)))
    for _ in range(8):
        await it.world.write()
        it.suspend(7)
        await asyncio.sleep(10)
    await it.recover()
    other_programs.cancel()
    assert it.world.counts["foreign files in deleted backups"]
    assert not storage.foreign_deletes
