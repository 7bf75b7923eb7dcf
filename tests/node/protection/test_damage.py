"""The leader repairs backups that a verification has found corrupt, and reports the damage until then.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. Its
`Unversioned` backend does not show changes in listings, so only `verify` finds a flipped bit.
`assert_recovers()` waits for the verdict SAFE, and confirms it by a restore.
"""

import asyncio

import pytest

from neumann.backup.files.check_records import read_checks, write_check
from neumann.backup.verify import FULL, ONE_BACKUP, verify
from neumann.errors import NeumannError
from neumann.node.protection import repository_probe
from neumann.node.protection.repository_probe import _CANDIDATES_MAX
from tests.campaigns.protection.world import DAY_S, Unversioned
from tests.node.protection.simulated import (
    for_bucket_and_directory,
    is_protected,
    restore_in_place,
    simulated,
)

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("slow_timers")]


async def daily_backups(cluster, kind, days):
    """Take a backup on each day. All of them share a table file with the many rows of the first day.

    Returns the repository's storage, and an operator's Env and repository.
    """
    storage = await cluster.start(kind, Unversioned)
    for day in range(days):
        for _ in range(60 if day == 0 else 1):
            await cluster.world.write()
        cluster.suspend(days=1)
        await asyncio.sleep(28)  # The last probe is then old enough for a status request to start another.
    return storage, *cluster.world.open_as_operator()


def corrupt_a_shared_table_file(cluster, first_backup, second_backup):
    shared_name = min(first_backup.tables & second_backup.tables)
    cluster.world.storage.corrupt(cluster.keys(shared_name)[0], offset=20)


@for_bucket_and_directory
@simulated
async def test_damage_in_an_old_backup_that_the_newest_shares_is_repaired_immediately(cluster, kind):
    _, env, repository = await daily_backups(cluster, kind, days=2)
    newest, older, *_ = repository.backups()

    corrupt_a_shared_table_file(cluster, newest, older)
    assert not verify(repository, ONE_BACKUP._replace(backup=older.id), env=env).ok

    status = await cluster.request_status()
    assert status.verdict == "DEGRADED"
    assert status.protection.damage.backups == 2

    await cluster.assert_recovers()
    assert (await cluster.request_status()).protection.damage is None
    assert verify(repository, ONE_BACKUP._replace(backup=older.id), env=env).ok


@for_bucket_and_directory
@simulated
async def test_the_status_has_the_lost_part_of_the_window(cluster, kind):
    storage, env, repository = await daily_backups(cluster, kind, days=3)
    newest, _, oldest, *earlier = repository.backups()
    for backup in earlier:
        repository.remove_backup(backup)
    # A restore can no longer replay the log from the empty state.
    del storage.objects[cluster.keys(".wal")[0]]
    corrupt_a_shared_table_file(cluster, newest, oldest)

    assert not verify(repository, ONE_BACKUP, env=env).ok

    # All three backups are lost, and with them the two days from the oldest to the newest.
    damage = (await cluster.request_status()).protection.damage
    assert damage.backups == 3
    assert round(damage.lost_s / DAY_S) == 2
    assert abs(damage.first_time_ns - oldest.published.time_ns) < 10**9


async def take_backups(cluster, count):
    """Take backups that all have one new table file, and return the key of that file."""
    older_tables = set(cluster.keys(".table"))
    await cluster.segments(2)
    for _ in range(count):
        await cluster.backup_now()
        await asyncio.sleep(28)  # The last probe is then old enough for a status request to start another.
    [key] = set(cluster.keys(".table")) - older_tables
    return key


def corrupt_and_verify(cluster, key):
    cluster.world.storage.corrupt(key, offset=20)
    env, repository = cluster.world.open_as_operator()
    assert not verify(repository, ONE_BACKUP, env=env).ok


@pytest.mark.parametrize("start", ["an older backup", "the earlier timeline"])
@pytest.mark.parametrize("count", [1, _CANDIDATES_MAX + 1], ids=["one backup", "many backups"])
@simulated
async def test_latest_is_restorable_past_corrupt_backups(cluster, start, count):
    """Bug: the status called the repository broken, although a restore skips such a backup."""
    storage = await cluster.start(backend=Unversioned, backup_every=0)
    await take_backups(cluster, 1)
    del storage.objects[cluster.keys(".wal")[0]]  # A restore cannot replay the log from the empty state.
    if start == "the earlier timeline":
        host = await restore_in_place(cluster)
        await host.boot()
        await asyncio.sleep(70)
        # The first backup after a restore shares all its table files with the earlier timeline.
        repository = cluster.repository()
        first_backup, *_ = repository.backups()
    key = await take_backups(cluster, count)
    if start == "the earlier timeline":
        repository.remove_backup(first_backup)

    corrupt_and_verify(cluster, key)

    assert cluster.is_uploaded()
    protection = (await cluster.request_status()).protection
    assert [problem.step for problem in protection.problems] == ["verify"]
    assert protection.damage.backups == count
    assert not protection.broken
    assert protection.window is not None

    # No backup is due, so only the repair takes one.
    await cluster.assert_recovers()
    assert (await cluster.request_status()).protection.damage is None


@simulated
async def test_a_corrupt_backup_after_lost_log_breaks_the_repository(cluster):
    storage = await cluster.start(backend=Unversioned, backup_every=0)
    await take_backups(cluster, 1)
    older_segments = set(cluster.keys(".wal"))
    key = await take_backups(cluster, 1)
    del storage.objects[sorted(set(cluster.keys(".wal")) - older_segments)[1]]

    corrupt_and_verify(cluster, key)

    with pytest.raises(NeumannError):
        cluster.is_uploaded()
    protection = (await cluster.request_status()).protection
    assert [problem.step for problem in protection.problems] == ["restore"]
    assert protection.broken

    await cluster.assert_recovers()


@simulated
async def test_writes_are_protected_while_a_corrupt_backup_cannot_be_replaced(cluster):
    storage = await cluster.start(backend=Unversioned, backup_every=0)
    await take_backups(cluster, 1)
    key = await take_backups(cluster, 1)
    storage.fail("put", "*.table", times=1000)
    corrupt_and_verify(cluster, key)

    await cluster.world.write()
    assert await is_protected(cluster.world.leader())
    assert cluster.is_uploaded()
    await asyncio.sleep(30)
    assert await cluster.problem_steps() == {"backup", "verify"}


@simulated
async def test_long_older_log_does_not_delay_the_repair_of_a_backup(cluster, monkeypatch):
    """Bug: the leader first had to read the end of each older segment, and never could if they were cold."""
    monkeypatch.setattr(repository_probe, "_NEW_SEGMENTS_MAX", 2)
    storage = await cluster.start(backend=Unversioned, backup_every=0)
    await cluster.segments(3)
    key = await take_backups(cluster, 1)
    storage.cold.update(cluster.keys(".wal")[:3])
    [manifest] = cluster.manifests()

    corrupt_and_verify(cluster, key)
    await cluster.request_status()
    await asyncio.sleep(5)

    assert cluster.manifests() != [manifest]
    await cluster.assert_recovers()


@simulated
async def test_a_backup_that_fails_a_check_without_a_corrupt_file_is_not_trusted(cluster):
    """A restore does not skip such a backup."""
    await cluster.start(backup_every=0)
    await take_backups(cluster, 1)

    repository = cluster.repository()
    passed, *_ = read_checks(repository)
    write_check(repository, passed._replace(ended_ns=passed.ended_ns + 10**9, error="a wrong row count"))

    assert await cluster.problem_steps() == {"restore"}
    await cluster.assert_recovers()


@for_bucket_and_directory
@pytest.mark.parametrize("fault", ["first", "missing", "corrupt"])
@simulated
async def test_a_lost_segment_before_the_newest_backup_is_uploaded_after_the_next(cluster, kind, fault):
    """Bug: the leader repaired only the log that `latest` needs, although it still had the older file."""
    storage = await cluster.start(kind, Unversioned)
    await cluster.segments(3)
    await cluster.backup_now()
    await asyncio.sleep(70)
    env, repository = cluster.world.open_as_operator()

    key = cluster.keys(".wal")[0 if fault == "first" else 2]
    if fault == "corrupt":
        storage.corrupt(key, offset=80)
    else:
        del storage.objects[key]
    assert not verify(repository, FULL, env=env).ok

    await cluster.backup_now()
    await asyncio.sleep(70)  # one probe

    assert verify(repository, FULL, env=env).ok


@pytest.mark.release
@simulated
async def test_expired_segments_are_not_uploaded_again(cluster):
    await cluster.start(backend=Unversioned, keep_full_days=1, keep_snapshot_days=1)
    await cluster.segments(2)
    first_key = cluster.keys(".wal")[0]

    for _ in range(5):
        await cluster.segments(1)
        cluster.suspend(days=1)
        await asyncio.sleep(90)
    assert first_key not in cluster.keys(".wal")

    await cluster.backup_now()
    await asyncio.sleep(70)

    assert first_key not in cluster.keys(".wal")
    assert first_key.endswith(cluster.world.leader().node.host.replica.wal.segments()[0].name)

    # Bug: without an intact backup, the expired log counted as a hole after the empty state.
    for key in cluster.keys(".table"):
        cluster.world.storage.corrupt(key, offset=20)
    env, repository = cluster.world.open_as_operator()
    assert not verify(repository, FULL._replace(cluster=False), env=env).ok
    await cluster.request_status()
    for _ in range(100):
        await asyncio.sleep(0.1)
        assert first_key not in cluster.keys(".wal")
    await cluster.assert_recovers()
