"""With `[backup] copy_every`, the status reports the problem "copy" if the off-site copy is overdue.

An operator's job copies the repository to a second location, and records each success in the source. A copy
is overdue if none has succeeded for twice the interval, or if the copies keep lacking an old write.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. The
last two tests use a real node.
"""

import asyncio

import pytest

import neumann.sync
from neumann.backup.copy import copy
from neumann.backup.files.copy_records import record_copy, successful_copies
from neumann.backup.files.repository import RepositoryFiles
from tests.campaigns.protection.world import DAY_S
from tests.node.protection import COPY_METRICS
from tests.node.protection.simulated import for_bucket_and_directory, simulated
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.memory_backend import OBJECT_STORE, MemoryBackend, Storage
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("slow_timers")]

TARGET = "s3://memory/offsite"


async def pass_days(cluster, days):
    """Skip some days, and then give the leader time to notice."""
    cluster.suspend(days)
    await asyncio.sleep(30)


def run_copy(cluster, clock_error_days=0, target=TARGET, backups_only=True):
    """Copy the repository to an empty target, as the operator's job does."""
    env, source = cluster.world.open_as_operator()
    env.backends.mount(MemoryBackend(target, Storage(), OBJECT_STORE))
    now_ns = env.clock.wall_ns() + clock_error_days * DAY_S * 10**9
    destination = RepositoryFiles(env.backends, target, b"t")
    assert copy(source, destination, lambda: now_ns, backups_only=backups_only).ok


async def reported_problems(cluster):
    """Return the `step` of each problem in the status, which names its kind."""
    return [problem.step for problem in (await cluster.request_status()).problems]


@for_bucket_and_directory
@simulated
async def test_a_copy_is_overdue_after_twice_its_interval_in_spite_of_restarts(cluster, kind):
    await cluster.start(kind, nodes=3, copy_every=7 * DAY_S)

    # In the first round no copy has ever run, and in the second the job has stopped after one success.
    for last_target in ("", TARGET):
        await pass_days(cluster, 13)
        assert await reported_problems(cluster) == []

        # The 14th day is too late. The cluster is no longer safe, although its own repository is fine.
        await cluster.restart()
        await pass_days(cluster, 1)
        gauges = cluster.world.leader().node.gauges()
        assert gauges.keys() >= COPY_METRICS
        assert (gauges["copy_ok"], gauges["cluster_safe"], gauges["protection_ok"]) == (0, 0, 1)
        assert await reported_problems(cluster) == ["copy"]
        assert (await cluster.request_status()).protection.copy.target == last_target

        run_copy(cluster)
        status = await cluster.request_status()
        assert status.verdict == "SAFE"
        assert status.protection.copy.data_time_ns == status.protection.last_backup.time_ns


@simulated
async def test_a_record_from_the_future_or_a_corrupt_one_is_no_success(cluster):
    storage = await cluster.start(copy_every=DAY_S)

    run_copy(cluster, clock_error_days=365)
    await pass_days(cluster, 2)
    assert await reported_problems(cluster) == ["copy"]

    run_copy(cluster)
    [key] = [key for key in storage.objects if key.startswith("records/copy/")]
    storage.corrupt(key, 30)
    assert await reported_problems(cluster) == ["copy"]

    run_copy(cluster)
    assert await reported_problems(cluster) == []


async def back_up(cluster):
    cluster.request_backup()
    await asyncio.sleep(30)


async def copy_daily(cluster, days):
    """Run a copy on each of these days, and return the problems afterwards."""
    for _ in range(days):
        await pass_days(cluster, 1)
        run_copy(cluster)
    return await reported_problems(cluster)


@for_bucket_and_directory
@pytest.mark.parametrize("backup_days", [0, 3])
@simulated
async def test_a_write_that_successful_copies_lack_is_reported(cluster, kind, backup_days):
    await cluster.start(kind, copy_every=DAY_S, backup_every=backup_days * DAY_S)
    await back_up(cluster)
    run_copy(cluster)
    [success] = successful_copies(cluster.repository())

    async def repeat_the_success(days):
        """Record a successful copy on each day, but always of the same old data. Return the problems."""
        for _ in range(days):
            await pass_days(cluster, 1)
            env, source = cluster.world.open_as_operator()
            record_copy(source, success._replace(time_ns=env.clock.wall_ns()), 0, was_empty=False)
        return await reported_problems(cluster)

    # The copied data is old, but that is fine while the store is idle.
    assert await repeat_the_success(6) == []

    # A write may be missing from the copies for the backup interval plus twice `copy_every`.
    # Stop one day short of that.
    await cluster.world.write()
    await asyncio.sleep(5)
    assert await repeat_the_success(1 + backup_days) == []

    # A day later it is overdue. Neither a later write nor a restart hides that.
    await cluster.world.write()
    await cluster.restart()
    assert await repeat_the_success(1) == ["copy"]
    gauges = cluster.world.leader().node.gauges()
    assert (gauges["copy_ok"], gauges["protection_ok"]) == (0, 1)

    # A real copy that includes the log ends the problem.
    run_copy(cluster, target="s3://memory/full", backups_only=False)
    assert await reported_problems(cluster) == []


@simulated
async def test_without_automatic_backups_a_backups_only_copy_falls_behind(cluster):
    await cluster.start(copy_every=DAY_S, backup_every=0)
    await back_up(cluster)
    await cluster.world.write()
    await asyncio.sleep(5)

    assert await copy_daily(cluster, 1) == []
    assert await copy_daily(cluster, 1) == ["copy"]

    await back_up(cluster)
    assert await copy_daily(cluster, 3) == []


def test_no_procedure_waits_for_an_overdue_copy(tmp_path, monkeypatch):
    settings = {"protect": str(created(tmp_path / "repo")), "copy_every": 0.001}
    with Cluster(tmp_path, ["n1"], {"backup": settings}) as cluster:
        cluster.start("--bootstrap")
        node = cluster["n1"]

        def admin(*words):
            return run_admin(words, node.environ, monkeypatch)

        wait_until(lambda: "twice copy_every" in admin("status").out, "it is overdue", every_s=0.2)

        assert admin("status", "--wait", "60").code == 0
        assert admin("cluster-status", "--wait", "60", "--for", "healthy").code == 0
        assert admin("archive-check").code == 0
        assert node.serves()

        # Only a plain `status` reports the problem, with the exit status 1.
        assert admin("status").code == 1


def test_wait_protected_and_close_ignore_an_overdue_copy(tmp_path):
    with neumann.sync.open(tmp_path / "data", protect=created(tmp_path / "repo"), copy_every=0.001) as db:
        wait_until(
            lambda: any("twice copy_every" in problem.cause for problem in db.status().problems),
            "it is overdue",
        )

        db.put("t", "k", 1)
        db.wait_protected()
        assert "copy" in [problem.step for problem in db.status().problems]
        db.put("t", "k", 2)

    with neumann.Repository(tmp_path / "repo").open_at("latest") as past:
        assert past.get("t", "k").value == 2
