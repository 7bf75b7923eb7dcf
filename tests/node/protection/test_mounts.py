"""The status of a leader whose repository is a mount that hangs, or that other programs write to.

Files of other programs, such as the `@eaDir` of a NAS, are called *foreign*.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`problem_steps()` returns the kinds of problems in the status. `assert_recovers()` waits for the verdict SAFE,
and confirms it by a restore.
"""

import asyncio
from random import Random

import pytest

from neumann.backup.restorable import losses
from tests.campaigns.protection import mounts
from tests.node.protection.simulated import simulated
from tests.support.memory_backend import FILE_SYSTEM


@simulated
async def test_a_repository_that_hangs_from_the_start_is_reported(cluster):
    [host] = cluster.create_hosts(FILE_SYSTEM)
    await host.boot()
    cluster.world.link.is_hanging = True

    # At first the node only seems to be starting. After 20 s, its probe of the repository is overdue.
    await asyncio.sleep(10)
    assert await cluster.problem_steps() == {"starting"}
    await asyncio.sleep(10)
    assert await cluster.problem_steps() == {"probe"}

    cluster.world.link.is_hanging = False
    await cluster.assert_recovers()


@simulated
async def test_the_directories_of_deleted_backups_are_neither_bases_nor_damage(cluster):
    storage = await cluster.start(FILE_SYSTEM)
    backup = (await cluster.request_status()).protection.last_backup

    # Ten deleted backups, which are recorded as lost, have left directories with only a foreign file.
    deleted = frozenset(f"{index}-1" for index in range(100, 110))
    storage.objects |= {f"snapshots/{name}/@eaDir/x": b"x" for name in deleted}
    losses._write(cluster.repository(), losses.Losses(backups=deleted))

    [host] = cluster.world.hosts
    await host.stop()
    await host.boot()

    protection = (await cluster.until_safe()).protection
    assert protection.last_backup == backup
    assert protection.damage is None


@pytest.mark.integration
@simulated
async def test_backups_expire_beside_foreign_files_and_with_windows_names(cluster):
    cluster.world.storage.has_windows_names = True
    storage = await cluster.start(FILE_SYSTEM, keep_snapshot_days=1, keep_full_days=1, keep_weekly_days=1)
    other_programs = asyncio.create_task(mounts.leave_foreign_files(cluster.world, Random(1)))

    # Eight weeks pass, with one backup in each.
    for _ in range(8):
        await cluster.world.write()
        cluster.suspend(days=7)
        await asyncio.sleep(10)
    await cluster.recover()
    other_programs.cancel()

    assert cluster.world.counts["foreign files in deleted backups"]
    assert not storage.foreign_deletes
