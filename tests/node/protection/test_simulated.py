"""Protection in virtual time: a slice of the campaign, and single situations with their exact outcome."""

import asyncio
from dataclasses import replace

import pytest

from neumann.backup import manage, verify
from neumann.backup.files.check_records import read_checks
from neumann.node.protection import helper_jobs, monitor, report
from neumann.node.protection.listings import Listings
from neumann.node.protection.service import Protection
from tests.campaigns.protection.scenario import new_key_file, simulate
from tests.campaigns.protection.world import DAY_S, Unversioned, World
from tests.node.protection.simulated import BOTH, restore_in_place, simulated
from tests.sim.disk import SimDisk
from tests.support.memory_backend import FILE_SYSTEM
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


# In 293, a backup finds the history file missing.
@pytest.mark.parametrize("seed", [0, 1, *in_release("campaigns", range(2, 6)), 293])
def test_a_seed(seed):
    assert simulate(seed).counts["restores checked"]


def test_merges_and_an_upgrade_beside_the_faults():
    assert any(simulate(seed, with_merges=True).counts["upgrades"] for seed in range(10))


def test_a_volume_that_is_back_is_not_reported_as_missing_during_a_slow_upload():
    counts = simulate(13, with_merges=True, with_bandwidth=True).counts
    assert counts["slow links"]
    assert counts["unmounted"]
    assert not counts["remedy"]


# 188 deletes both wrapped keys during a job. In 1759, the leader uploads with a key that was just replaced.
@pytest.mark.parametrize("seed", [8, 9, 188, 1759])
def test_a_seed_with_encryption(seed, tmp_path):
    world = simulate(seed, new_key_file(tmp_path))
    assert world.counts["restores checked"]
    assert all(key.startswith("encrypted/") for key in world.storage.objects)


def test_a_corrupt_encrypted_segment_before_the_backup_does_not_fail_the_restore(tmp_path):
    assert simulate(1152, new_key_file(tmp_path), faults=["corrupt"]).counts["restores checked"]


@pytest.mark.parametrize("fault", ["restart", "copy", "staging"])
def test_a_fault_alone(fault):
    assert simulate(3, faults=[fault]).counts["restores checked"]


@pytest.mark.release("planted")
@pytest.mark.parametrize(
    ("fault", "owner", "name", "bug"),
    [
        ("blackout", report, "LAG_S_MAX", 1e9),
        ("emptied", monitor.Monitor, "corruption", lambda self, view: ""),
    ],
    ids=["lag is ignored", "a gap is ignored"],
)
def test_the_simulation_finds_a_planted_bug(fault, owner, name, bug, monkeypatch):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match="SAFE"):
        for seed in range(150):
            simulate(seed, faults=[fault])


@pytest.mark.release("planted")
def test_the_simulation_finds_an_ignored_timeline(monkeypatch):
    """The cluster is idle, because a second check reports the timeline as soon as `latest` lacks a write."""
    monkeypatch.setattr(World, "client", lambda self: asyncio.Event().wait())
    simulate(0, faults=["staging"])  # Without the bug, the verdict is honest.
    monkeypatch.setattr(monitor.Monitor, "conflict", None)
    with pytest.raises(AssertionError, match="SAFE with"):
        for seed in range(5):
            simulate(seed, faults=["staging"])


@BOTH
@pytest.mark.parametrize("harm", ["deleted", "truncated", "flipped"])
@simulated
async def test_a_bad_segment_that_the_leader_still_has_is_uploaded_again(it, kind, harm):
    storage = await it.start(kind)
    await it.segments(4)
    key = it.keys(".wal")[-2]
    intact, backups = storage.objects[key], it.keys("manifest")
    if harm == "flipped":
        storage.corrupt(key, 100)
    elif harm == "truncated":
        storage.objects[key] = intact[:-1]
    else:
        del storage.objects[key]
    await it.heals()
    assert storage.objects[key] == intact
    assert it.keys("manifest") == backups


@pytest.mark.parametrize("every_s", [0, DAY_S])
@simulated
async def test_a_gap_that_the_leader_cannot_fill_is_reported_and_closed_by_a_backup(it, every_s):
    storage = await it.start(nodes=3, retain_entries=0, backup_every=every_s)
    await it.segments(8)
    await it.call("snapshot")
    await it.call("leader_transfer", "n2")
    await asyncio.sleep(5)
    backups = it.keys("manifest")
    del storage.objects[it.keys(".wal")[-6]]
    status = await it.ask()
    assert status.verdict == "DEGRADED"
    assert status.remedy
    assert status.protection.broken
    assert status.protection.window is None
    assert it.world.leader().node.gauges()["archive_broken"] == 1
    await it.heals()
    assert len(it.keys("manifest")) == len(backups) + 1


@BOTH
@pytest.mark.parametrize("harm", ["deleted", "flipped"])
@simulated
async def test_a_bad_part_is_replaced_by_its_segment(it, kind, harm):
    storage = await it.start(kind)
    for _ in range(3):
        await it.world.write()
        await asyncio.sleep(1)
    await it.ask()
    if harm == "deleted":
        del storage.objects[it.keys(".part")[0]]
    else:
        storage.corrupt(it.keys(".part")[0], 70)
    async with asyncio.timeout(60):  # Later, `archive_timeout` would seal the segment anyway.
        await it.heals()
    assert it.is_uploaded()


@BOTH
@simulated
async def test_a_changed_table_file_leads_to_a_backup_that_does_not_share_it(it, kind):
    storage = await it.start(kind)
    await it.segments(2)
    await it.world.leader().process.call(it.world.leader().node.admin.run("backup_now"))
    await asyncio.sleep(20)
    storage.corrupt(it.keys(".table")[-1], 20)
    await it.heals()
    checks = read_checks(it.world.direct()[1])
    assert [bool(check.error) for check in checks[:3]] == [False, False, True]  # new, repaired, failed


@pytest.mark.parametrize("every_s", [0, DAY_S])
@simulated
async def test_silent_corruption_is_repaired_once_a_check_has_found_it(it, every_s):
    storage = await it.start(FILE_SYSTEM, Unversioned, backup_every=every_s)
    await it.segments(3)
    storage.corrupt(it.keys(".wal")[-2], 130)
    assert (await it.ask()).verdict == "SAFE"
    it.check_repository()
    await it.heals()


@pytest.mark.parametrize("every_s", [0, DAY_S])
@pytest.mark.parametrize("offset", [20, 70])
@simulated
async def test_a_silently_corrupt_part_is_replaced_once_a_check_has_found_it(it, every_s, offset):
    storage = await it.start(FILE_SYSTEM, Unversioned, backup_every=every_s)
    for _ in range(3):
        await it.world.write()
        await asyncio.sleep(1)
    storage.corrupt(it.keys(".part")[0], offset)
    assert (await it.ask()).verdict == "SAFE"
    it.check_repository()
    await it.heals()
    env, repository = it.world.direct()
    assert it.is_uploaded()
    assert verify.verify(repository, verify.FULL._replace(cluster=False), env=env).ok


@pytest.mark.parametrize("suffix", [".wal", ".part"])
@simulated
async def test_a_later_check_of_the_backup_alone_does_not_hide_corrupt_log(it, suffix):
    storage = await it.start(FILE_SYSTEM, Unversioned)
    await it.segments(2)
    await it.world.write()
    await asyncio.sleep(1)
    storage.corrupt(it.keys(suffix)[-1], 70)
    it.check_repository()
    await asyncio.sleep(0.01)
    env, repository = it.world.direct()
    assert verify.verify(repository, verify.ONE_BACKUP, env=env).ok
    await it.heals()


@simulated
async def test_files_of_an_unknown_timeline_make_latest_fail_and_the_cluster_degraded(it):
    storage = await it.start(backup_every=0)
    await it.segments(1)
    await it.staging()
    [history] = [key for key in it.keys(".history") if key.startswith("wal/00000002")]
    for key in [history, *it.keys("manifest")]:
        del storage.objects[key]
    await asyncio.sleep(70)
    assert await it.steps() == {"timeline"}
    await it.heals()


@simulated
async def test_a_retired_timeline_needs_no_history_file(it):
    storage = await it.start(backup_every=0)
    await it.segments(1)
    await it.staging()
    await it.heals()
    [history] = [key for key in it.keys(".history") if key.startswith("wal/00000002")]
    for key in [history, *it.keys("manifest")]:
        del storage.objects[key]
    it.needs_operator = False
    await it.heals()


@simulated
async def test_a_directory_without_its_history_file_gets_nothing_until_it_is_back(it):
    storage = await it.start(FILE_SYSTEM, backup_every=15.0)
    await it.segments(1)
    [key] = it.keys(".history")
    history = storage.objects.pop(key)
    await asyncio.sleep(16)
    before = dict(storage.objects)
    await it.world.write()
    await asyncio.sleep(60)
    status = await it.ask()
    assert status.protection.broken
    assert "--init" in status.remedy
    assert storage.objects == before
    storage.objects[key] = history
    await asyncio.sleep(1)
    await it.heals()


@pytest.mark.parametrize("permission", ["put", "get", "list", "delete"])
@simulated
async def test_a_missing_permission_is_named(it, permission):
    storage = await it.start()
    await it.world.write()
    await asyncio.sleep(1)
    storage.denied = {permission}
    it.world.leader().process.run(it.world.leader().node.replica.archiving._log.seal)
    await asyncio.sleep(4)
    status = await it.ask()
    assert status.verdict == "DEGRADED"
    assert f"{permission} is denied" in status.reason
    storage.denied = set()
    await it.heals()


@pytest.mark.parametrize("how", ["refused", "hangs"])
@simulated
async def test_the_log_is_uploaded_within_seconds_after_a_long_outage(it, how):
    storage = await it.start()
    storage.is_down, it.world.link.is_black = how == "refused", how == "hangs"
    for _ in range(20):
        await it.world.write()
        await asyncio.sleep(1)
    assert "lag" in await it.steps()
    storage.is_down = it.world.link.is_black = False
    await asyncio.sleep(2 if how == "refused" else 4)
    assert it.is_uploaded()


@simulated
async def test_a_new_leader_and_a_status_need_few_requests_and_no_segment_body(it):
    storage = await it.start(nodes=3, retain_entries=0)
    await it.segments(80)
    await it.world.leader().process.call(it.world.leader().node.admin.run("backup_now"))
    await it.segments(80)
    for _ in range(60):
        await it.world.write()
        await asyncio.sleep(0.3)
    await it.ask()
    storage.requests.clear()
    storage.reads.clear()
    await it.call("leader_transfer", "n2" if it.world.leader().name == "n1" else "n1")
    await asyncio.sleep(0.3)
    await it.world.write()
    await asyncio.sleep(0.7)
    assert it.is_uploaded()
    assert (await it.ask()).verdict == "SAFE"
    assert storage.requests.total() <= 35, storage.requests
    await asyncio.sleep(5)
    storage.requests.clear()
    storage.reads.clear()
    assert (await it.ask()).verdict == "SAFE"
    assert 0 < storage.requests.total() <= 15, storage.requests
    assert not [key for key in storage.reads if key.endswith((".wal", ".part"))]


@simulated
async def test_the_listing_of_a_large_repository_is_cheap_and_shows_a_new_pin(it):
    storage = await it.start()
    await it.segments(110)
    host = it.world.leader()
    await host.process.call(host.node.admin.run("backup_now"))
    await asyncio.sleep(20)
    listings = host.process.run(Listings, host.node)
    storage.requests.clear()
    newest, _ = (await host.process.call(listings.read()))["backups"]
    assert storage.requests.total() <= 10
    assert newest["verified"]
    assert not newest["pinned"]
    manage.pin(it.world.direct()[1], newest["id"])
    await asyncio.sleep(6)
    assert (await host.process.call(listings.read()))["backups"][0]["pinned"]


@simulated
async def test_a_recent_unverified_backup_is_verified_and_not_taken_again(it):
    storage = await it.start()
    [check], backups = [key for key in storage.objects if "/check/" in key], it.keys("manifest")
    del storage.objects[check]
    await asyncio.sleep(20)
    assert it.keys("manifest") == backups
    assert (await it.ask()).protection.last_verification.error == ""


@simulated
async def test_a_node_that_never_runs_for_long_takes_an_overdue_backup_at_shutdown(it):
    await it.start()
    [host] = it.world.hosts
    await host.stop()
    it.world.clock.skew_ns += 2 * DAY_S * 10**9
    await host.boot()
    await host.stop()
    assert len(it.keys("manifest")) == len(read_checks(it.world.direct()[1])) == 2


def record_expiries(monkeypatch):
    expiries, run = [], helper_jobs.expire_backups.perform
    monkeypatch.setattr(
        helper_jobs.expire_backups,
        "perform",
        lambda *arguments: expiries.append(run(*arguments)) or expiries[-1],
    )
    return expiries


@BOTH
@simulated
async def test_short_runs_without_a_volume_verify_and_expire_their_backups(it, kind):
    await it.start(kind, keep_snapshot_days=1, keep_full_days=1, keep_weekly_days=1)
    it.world.link.latency_s = 0.001
    first = it.keys("manifest")
    for _ in range(5):
        host, before = await restore_in_place(it), it.keys("manifest")
        it.world.clock.skew_ns += 5 * DAY_S * 10**9
        await host.boot()
        while set(it.keys("manifest")) <= set(before):
            await asyncio.sleep(0.01)
    await host.stop()
    repository = it.world.direct()[1]
    passed = {check.backup: not check.error for check in reversed(read_checks(repository))}
    assert passed == {key.split("/")[1]: True for key in it.keys("manifest")}
    assert set(first).isdisjoint(it.keys("manifest"))


@simulated
async def test_an_old_backup_that_a_short_run_left_unverified_is_verified_before_the_next(it):
    storage = await it.start()
    [host], [check] = it.world.hosts, read_checks(it.world.direct()[1])
    await host.stop()
    del storage.objects[next(key for key in storage.objects if "/check/" in key)]
    it.world.clock.skew_ns += 2 * DAY_S * 10**9
    await host.boot()
    await asyncio.sleep(20)
    newer, older = read_checks(it.world.direct()[1])
    assert older.backup == check.backup != newer.backup


@simulated
async def test_backups_that_are_always_due_do_not_starve_expiry(it, monkeypatch):
    await it.start()
    expiries, [host] = record_expiries(monkeypatch), it.world.hosts
    host.process.run(
        host.node.take_config, replace(host.config, backup=replace(it.world.backup, backup_every=0.1))
    )
    for _ in range(30):
        await it.world.write()
        await asyncio.sleep(1)
    assert len(expiries) >= len(it.keys("manifest")) - 2 >= 2


@simulated
async def test_an_expiry_that_keeps_failing_does_not_starve_backups(it):
    storage = await it.start(backup_every=60.0)
    storage.fail("list", "records/pin*", times=1000)
    for _ in range(30):
        await it.world.write()
        await asyncio.sleep(10)
    assert await it.steps() == {"expire"}
    assert len(it.keys("manifest")) >= 4


@pytest.mark.parametrize("loss", ["", "the parent", "the first backup"])
@simulated
async def test_a_restored_cluster_without_a_backup_is_broken_only_after_a_loss(it, loss):
    storage = await it.start()
    await it.segments(1)
    host = await restore_in_place(it)
    before = set(storage.objects)
    if loss == "the parent":
        storage.objects.clear()
    if loss != "the first backup":
        storage.fail("put", "snapshots/*", times=1000)
    await host.boot()
    await asyncio.sleep(20)
    if loss == "the first backup":
        storage.fail("put", "snapshots/*", times=1000)
        for key in set(it.keys("manifest")) - before:
            del storage.objects[key]
        await asyncio.sleep(4)  # the last probe is too old for a status then
    status = await it.ask()
    assert status.verdict == "DEGRADED"
    assert "restore" in await it.steps()
    assert status.protection.broken == bool(loss)
    assert status.protection.window is None
    if not loss:
        await it.world.write()
        await asyncio.sleep(2)
        assert it.is_uploaded()


@simulated
async def test_upload_interval_saves_requests_and_moves_the_limit(it):
    storage = await it.start(upload_interval=20.0)
    storage.requests.clear()
    lags = []
    for _ in range(59):
        await it.world.write()
        await asyncio.sleep(1)
        status = await it.ask()
        assert status.verdict == "SAFE"
        assert status.protection.lag_limit_s == 25
        lags.append(status.protection.lag_s)
    assert 15 < max(lags) < 21
    assert len(it.keys(".part")) <= 5
    await it.world.hosts[0].stop()
    assert it.is_uploaded()


@simulated
async def test_backups_that_keep_failing_degrade_the_cluster_until_one_succeeds(it):
    storage = await it.start(backup_every=60.0)
    storage.fail("put", "snapshots/*", times=1000)
    await asyncio.sleep(70)
    assert await it.steps() == {"backup"}
    await asyncio.sleep(50)
    assert await it.steps() == {"backup", "backup-age"}
    assert (await it.ask()).protection.last_backup.error
    storage._planned.clear()
    await it.heals()


@simulated
async def test_a_backup_that_failed_for_long_is_retried_as_soon_as_an_outage_ends(it):
    storage = await it.start(backup_every=60.0)
    storage.fail("put", "snapshots/*", times=1000)
    await asyncio.sleep(300)  # the next attempt is minutes away now
    storage.is_down = True
    await asyncio.sleep(4)  # the status would reuse a more recent probe, and miss the outage
    assert "probe" in await it.steps()
    storage._planned.clear()
    storage.is_down = False
    await asyncio.sleep(15)
    assert (await it.ask()).verdict == "SAFE"


@simulated
async def test_a_node_that_stops_before_its_backend_has_loaded_uploads_its_log(it, monkeypatch):
    await it.start()
    [host] = it.world.hosts
    await host.stop()
    monkeypatch.setattr(Protection, "_warm_up", lambda self: asyncio.sleep(3600))
    await host.boot()
    while it.world.leader() is None:
        await asyncio.sleep(0.01)
    acknowledged = len(it.world.acknowledged)
    await it.world.write()
    await host.stop()
    assert len(it.world.acknowledged) > acknowledged
    assert it.is_uploaded()


@simulated
async def test_the_result_of_an_operators_check_appears_in_the_status(it):
    await it.start()
    await it.segments(1)
    env, repository = it.world.direct()
    assert verify.verify(repository, verify.FULL._replace(cluster=False), env=env).ok
    checked_ns = it.world.clock.wall_ns()
    assert (await it.ask()).protection.last_verification.time_ns == checked_ns


@simulated
async def test_the_leader_expires_with_the_configured_limits(it):
    await it.start(keep_snapshot_days=1, keep_full_days=1, keep_weekly_days=1)
    for _ in range(7):
        await it.world.write()
        it.world.clock.skew_ns += DAY_S * 10**9
        it.world.clock.slept_ns += DAY_S * 10**9
        await asyncio.sleep(20)
    assert 2 <= len(it.keys("manifest")) <= 4


@simulated
async def test_a_backup_that_lacks_one_of_its_table_files_is_not_a_base(it):
    storage = await it.start()
    for _ in range(2):
        await it.world.write()
        await it.world.leader().process.call(it.world.leader().node.admin.run("backup_now"))
        await asyncio.sleep(20)
    newest = it.world.direct()[1].find("latest")
    assert len(newest.tables) > 1
    del storage.objects[f"tables/{min(newest.tables)}"]
    await it.heals()
    protection = (await it.ask()).protection
    assert it.world.direct()[1].find(protection.last_backup.backup).is_complete


@BOTH
@simulated
async def test_a_copy_with_a_log_of_the_same_length_does_not_continue_the_original(it, kind):
    storage = await it.start(kind)
    [original] = it.world.hosts
    disk = original.disk.fork().kill()
    original.crash(loses_power=False)
    await original.boot()
    await asyncio.sleep(10)
    await it.world.write()
    await asyncio.sleep(2)
    original.crash(loses_power=False)
    before, storage.is_down = dict(storage.objects), True
    original.disk = disk
    await original.boot()
    await asyncio.sleep(5)
    for _ in range(10):
        await it.world.write()
    storage.is_down = False
    await asyncio.sleep(30)
    assert (await it.ask()).protection.broken
    assert storage.objects == before


@simulated
async def test_a_lost_last_segment_is_uploaded_again(it):
    storage = await it.start()
    await it.segments(3)
    key = it.keys(".wal")[-1]
    intact = storage.objects.pop(key)
    await asyncio.sleep(70)
    assert storage.objects.get(key) == intact


@simulated
async def test_an_uncommitted_write_is_not_uploaded(it):
    storage = await it.start(nodes=3)
    await it.world.write()
    await asyncio.sleep(2)
    leader, before = it.world.leader(), dict(storage.objects)
    for host in it.world.hosts:
        if host is not leader:
            host.crash(loses_power=False)
    await it.world.write()
    assert storage.objects == before


@simulated
async def test_a_shutdown_waits_for_the_backup_that_repairs_the_repository(it):
    storage = await it.start(retain_entries=0)
    await it.segments(8)
    await it.call("snapshot")
    await it.segments(1)
    await it.call("snapshot")
    await asyncio.sleep(5)
    backups = it.keys("manifest")
    del storage.objects[it.keys(".wal")[-8]]
    assert "restore" in await it.steps()
    assert it.keys("manifest") == backups
    await it.world.hosts[0].stop()
    assert it.is_uploaded()


@simulated
async def test_a_restored_cluster_does_not_start_an_archive_on_an_empty_mount_point(it):
    storage = await it.start(FILE_SYSTEM)
    await it.segments(1)
    [host], disk = it.world.hosts, SimDisk()
    await host.stop()
    it.world.restore(disk, host.config)
    host.disk, storage.objects = disk, {}
    await host.boot()
    await asyncio.sleep(20)
    assert not storage.objects
    assert "--init" in (await it.ask()).remedy


def test_a_symbolic_link_into_the_data_directory_is_inside_it(tmp_path):
    (tmp_path / "data/backups").mkdir(parents=True)
    (tmp_path / "link").symlink_to(tmp_path / "data/backups")
    assert monitor._is_inside(f"{tmp_path}/link", f"{tmp_path}/data")
    assert not monitor._is_inside(f"{tmp_path}/data-backups", f"{tmp_path}/data")


@simulated
async def test_a_backup_of_the_future_leads_to_one_more(it):
    """Bug: after a clock had been ahead, the leader took one backup after the other until that time came."""
    it.world.clock.skew_ns += round(DAY_S * 1e9)
    await it.start()
    assert len(it.keys("manifest")) == 1
    [host] = it.world.hosts
    await host.stop()
    it.world.clock.skew_ns -= round(DAY_S * 1e9)
    await host.boot()
    await asyncio.sleep(30)
    backups = it.keys("manifest")
    assert len(backups) == 2
    await asyncio.sleep(300)
    assert it.keys("manifest") == backups
