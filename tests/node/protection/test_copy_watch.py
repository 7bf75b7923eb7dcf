"""`[backup] copy_every`, in virtual time and with a real server."""

import asyncio

import pytest

import neumann.sync
from neumann.backup.copy import copy
from neumann.backup.files.copy_records import record_copy, successful_copies
from neumann.backup.files.repository import RepositoryFiles
from tests.campaigns.protection.world import DAY_S
from tests.node.protection import COPY_METRICS
from tests.node.protection.simulated import BOTH, simulated
from tests.support.cluster import Cluster
from tests.support.memory_backend import OBJECT_STORE, MemoryBackend, Storage
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

TARGET = "s3://memory/offsite"


async def pass_days(it, days):
    it.world.clock.skew_ns += days * DAY_S * 10**9
    it.world.clock.slept_ns += days * DAY_S * 10**9
    await asyncio.sleep(30)


def run_copy(it, clock_error_days=0, target=TARGET, backups_only=True):
    env, source = it.world.direct()
    env.backends.mount(MemoryBackend(target, Storage(), OBJECT_STORE))
    now_ns = env.clock.wall_ns() + clock_error_days * DAY_S * 10**9
    there = RepositoryFiles(env.backends, target, b"t")
    assert copy(source, there, lambda: now_ns, backups_only=backups_only).ok


async def steps(it):
    return [problem.step for problem in (await it.ask()).problems]


@BOTH
@simulated
async def test_a_copy_is_overdue_after_twice_its_interval_in_spite_of_restarts(it, kind):
    await it.start(kind, nodes=3, copy_every=7 * DAY_S)
    for target in ("", TARGET):  # first no copy has ever run, and then the job stops
        await pass_days(it, 13)
        assert await steps(it) == []
        await it.restart()
        await pass_days(it, 1)
        gauges = it.world.leader().node.gauges()
        assert gauges.keys() >= COPY_METRICS
        assert (gauges["copy_ok"], gauges["cluster_safe"], gauges["protection_ok"]) == (0, 0, 1)
        assert await steps(it) == ["copy"]
        assert (await it.ask()).protection.copy.target == target
        run_copy(it)
        status = await it.ask()
        assert status.verdict == "SAFE"
        assert status.protection.copy.data_time_ns == status.protection.last_backup.time_ns


@simulated
async def test_a_record_from_the_future_or_a_corrupt_one_is_no_success(it):
    storage = await it.start(copy_every=DAY_S)
    run_copy(it, clock_error_days=365)
    await pass_days(it, 2)
    assert await steps(it) == ["copy"]
    run_copy(it)
    [key] = [key for key in storage.objects if key.startswith("records/copy/")]
    storage.corrupt(key, 30)
    assert await steps(it) == ["copy"]
    run_copy(it)
    assert await steps(it) == []


async def back_up(it):
    it.world.leader().node.host.protector.request_backup()
    await asyncio.sleep(30)


async def copy_daily(it, days):
    for _ in range(days):
        await pass_days(it, 1)
        run_copy(it)
    return await steps(it)


@BOTH
@pytest.mark.parametrize("backup_days", [0, 3])
@simulated
async def test_a_write_that_successful_copies_lack_is_reported(it, kind, backup_days):
    await it.start(kind, copy_every=DAY_S, backup_every=backup_days * DAY_S)
    await back_up(it)
    run_copy(it)
    [success] = successful_copies(it.world.direct()[1])

    async def repeat_the_success(days):
        for _ in range(days):
            await pass_days(it, 1)
            env, source = it.world.direct()
            record_copy(source, success._replace(time_ns=env.clock.wall_ns()), 0, was_empty=False)
        return await steps(it)

    assert await repeat_the_success(6) == []  # the data is old, but the store is idle
    await it.world.write()
    await asyncio.sleep(5)
    assert await repeat_the_success(1 + backup_days) == []
    await it.world.write()  # a later write does not hide the first
    await it.restart()
    assert await repeat_the_success(1) == ["copy"]
    gauges = it.world.leader().node.gauges()
    assert (gauges["copy_ok"], gauges["protection_ok"]) == (0, 1)
    run_copy(it, target="s3://memory/full", backups_only=False)
    assert await steps(it) == []


@simulated
async def test_without_automatic_backups_a_backups_only_copy_falls_behind(it):
    await it.start(copy_every=DAY_S, backup_every=0)
    await back_up(it)
    await it.world.write()
    await asyncio.sleep(5)
    assert await copy_daily(it, 1) == []
    assert await copy_daily(it, 1) == ["copy"]
    await back_up(it)
    assert await copy_daily(it, 3) == []


def test_no_procedure_waits_for_an_overdue_copy(tmp_path):
    settings = {"protect": str(tmp_path / "repo"), "copy_every": 0.001}
    with Cluster(tmp_path, ["n1"], {"backup": settings}) as cluster:
        cluster.start("--bootstrap")
        node = cluster["n1"]
        wait_until(lambda: "twice copy_every" in node.admin("status").out, "it is overdue")
        node.must_admin("status", "--wait", "60")
        node.must_admin("cluster-status", "--wait", "60", "--for", "healthy")
        node.must_admin("archive-check")
        assert node.serves()
        assert node.admin("status").code == 1


def test_wait_protected_and_close_ignore_an_overdue_copy(tmp_path):
    with neumann.sync.open(tmp_path / "data", protect=tmp_path / "repo", copy_every=0.001) as db:
        wait_until(
            lambda: any("twice copy_every" in one.cause for one in db.status().problems), "it is overdue"
        )
        db.put("t", "k", 1)
        db.wait_protected()
        assert "copy" in [problem.step for problem in db.status().problems]
        db.put("t", "k", 2)
    with neumann.Repository(tmp_path / "repo").open_at("latest") as past:
        assert past.get("t", "k").value == 2
