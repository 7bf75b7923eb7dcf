"""What the leader does about corrupt backups, and what it reports."""

import asyncio

import pytest

from neumann.backup.verify import ONE_BACKUP, verify
from tests.campaigns.protection.world import DAY_S, Unversioned
from tests.node.protection.simulated import BOTH, simulated

pytestmark = pytest.mark.integration


async def daily_backups(it, kind, days):
    storage = await it.start(kind, Unversioned)
    for day in range(days):
        for _ in range(1 if day else 60):
            await it.world.write()
        it.suspend(1)
        await asyncio.sleep(28)  # the last probe is old enough for a status request to start another
    return storage, *it.world.direct()


@BOTH
@simulated
async def test_damage_in_an_old_backup_that_the_newest_shares_is_repaired_immediately(it, kind):
    storage, env, repository = await daily_backups(it, kind, 2)
    newest, older, *_ = repository.backups()
    storage.corrupt(it.keys(min(newest.tables & older.tables))[0], 20)
    assert not verify(repository, ONE_BACKUP._replace(backup=older.id), env=env).ok
    status = await it.ask()
    assert status.verdict == "DEGRADED"
    assert status.protection.damage.backups == 2
    await it.heals()
    assert (await it.ask()).protection.damage is None
    assert verify(repository, ONE_BACKUP._replace(backup=older.id), env=env).ok


@BOTH
@simulated
async def test_the_status_has_the_lost_part_of_the_window(it, kind):
    storage, env, repository = await daily_backups(it, kind, 3)
    newest, _, oldest, *earlier = repository.backups()
    for backup in earlier:
        repository.remove_backup(backup)
    del storage.objects[it.keys(".wal")[0]]  # the log no longer leads from the empty state
    storage.corrupt(it.keys(min(newest.tables & oldest.tables))[0], 20)
    assert not verify(repository, ONE_BACKUP, env=env).ok
    damage = (await it.ask()).protection.damage
    assert damage.backups == 3
    assert round(damage.lost_s / DAY_S) == 2
    assert abs(damage.first_time_ns - oldest.published.time_ns) < 10**9
