"""Retention of many short timelines, on real files. What is left is restored, and compared with the truth."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from neumann import Repository
from neumann.backup.archive.running import Running
from neumann.backup.archive.targets import LATEST
from neumann.backup.archive.timelines import lineage_of
from neumann.backup.expire import expire
from neumann.backup.files.header_cache import open_log
from neumann.backup.files.repository import LOG, PIN
from neumann.backup.files.retire import retire
from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.backup.retention.policy import Keep
from neumann.backup.verify import Scope, verify
from neumann.env.disk import RealDisk
from neumann.format.special import Ended
from tests.backup.conftest import problems_in
from tests.backup.retention.expiring import HOUR, check_restores, run_expire
from tests.support.histories import SECOND, SEGMENT_BYTES, Cluster, copy_tree, make_env
from tests.support.months import DAY, Months
from tests.support.restores import RestoreOptions, plan_restore, restore

pytestmark = pytest.mark.integration

KEEP = Keep(1, 4, 4)


def fork(months: Months, how: str = "restore") -> None:
    """Continue on a new timeline in another directory. The old cluster can still write."""
    disk, old = RealDisk(), months.cluster
    root = f"{months.root}/run{old.manifest.history.timeline.counter}"
    old.wall_ns += SECOND
    env = make_env(disk, old.wall_ns)
    if how == "init-cluster":
        copy_tree(disk, old.root, root)
        init = InitRequest(root, "n1", "h1:7878", segment_bytes=SEGMENT_BYTES, new_timeline=True)
        asyncio.run(init_cluster(env, init))
    else:
        tail = old.root if how == "include-tail" else ""
        wanted = RestoreOptions(
            LATEST,
            root,
            "n1",
            "h1:7878",
            repo=str(months.path),
            segment_bytes=SEGMENT_BYTES,
            include_tail=tail,
        )
        asyncio.run(restore(env, plan_restore(env, wanted)))
    months.cluster = Cluster.restored(old, root, old.rows)


def work(months: Months, *, verified: bool = True) -> tuple[str, int]:
    """Take a backup, and write after it. Returns the id of the backup and the index of the write."""
    cluster = months.cluster
    backup = cluster.snapshot(backup=f"{months.path}/snapshots").snapshot_id
    if verified:
        months.verify(months.repository())
    written = cluster.put(backup, 1).last
    cluster.seal()
    return backup, written


def runs(months: Months, count: int) -> dict[str, int]:
    """The results of `work` on so many new timelines."""
    results = []
    for _ in range(count):
        fork(months)
        results.append(work(months))
    return dict(results)


def thin(months: Months, days: int = 2) -> set[str]:
    """Apply retention some days later, and return the ids of the backups that are left."""
    months.pass_days(days)
    for hours in range(3):  # the third run decides on what the second one has left
        run_expire(months, months.cluster.wall_ns + hours * HOUR, KEEP)
    return {backup.id for backup in months.repository().backups()}


@pytest.fixture
def job(tmp_path: Path) -> Months:
    months = Months(tmp_path)
    months.pass_days(1)
    return months


def test_the_runs_of_a_day_are_thinned_and_stay_restorable(job):
    written = runs(job, 5)
    oldest, _, pinned, _, newest = written
    job.repository().write_record(PIN, pinned, {"until": None})
    assert thin(job) & written.keys() == {oldest, pinned, newest}
    for index in written.values():
        check_restores(job, index)
    assert problems_in(job.repository()) == []
    assert thin(job, 5) & written.keys() == {pinned}
    assert problems_in(job.repository()) == []


@pytest.mark.parametrize("how", ["include-tail", "init-cluster"])
@pytest.mark.parametrize("tail", ["lost", "archived", "replaced"])
def test_a_base_stays_unless_the_archive_has_the_tail_that_it_forked_from(job, how, tail):
    runs(job, 2)
    old = job.cluster
    before = old.log.last.index
    old.put("tail", 1)
    fork(job, how)
    if tail == "replaced":  # the entry was never committed, and another leader has used its index
        old.log.stage([], truncate_after=before)
        old.fail_over()
    if tail != "lost":
        old.seal()
    retire(job.repository(), [str(old.manifest.history.timeline)], old.wall_ns)
    base, index = work(job)
    following, _ = runs(job, 2)
    left = thin(job)
    assert (base in left) == (tail != "archived")
    assert following not in left
    check_restores(job, index)


@pytest.mark.parametrize("fault", ["missing", "short"])
def test_a_base_stays_after_a_gap_in_the_log(job, fault):
    runs(job, 2)
    broken = job.path / "wal" / max(job.cluster.archived)
    job.cluster.seal()
    written = runs(job, 3)
    if fault == "missing":
        broken.unlink()
    else:
        broken.write_bytes(broken.read_bytes()[:-10])
    first, _, newest = written
    assert thin(job) & written.keys() == {first, newest}
    for index in written.values():
        check_restores(job, index)


def test_an_unverified_backup_replaces_no_later_base(job):
    job.cluster.put("tail", 1)
    fork(job, "include-tail")
    unverified, _ = work(job, verified=False)
    first, second, _ = runs(job, 3)
    left = thin(job)
    assert {unverified, first} <= left
    assert second not in left


@pytest.mark.parametrize("running", ["child", "parent"])
def test_both_sides_of_a_conflict_stay_until_a_retirement(job, running):
    parent = job.cluster
    fork(job)
    work(job)
    runs(job, 1)
    parent.wall_ns -= DAY  # its time does not give the write away
    parent.put("late", 1)
    parent.seal()
    stopped = parent
    if running == "parent":
        stopped, job.cluster = job.cluster, parent
    repository = job.repository()
    for _ in range(8):
        job.cluster.wall_ns += DAY
        backup = job.cluster.snapshot(backup=f"{job.path}/snapshots").snapshot_id
        assert verify(repository, Scope(backup=backup, record=True)).ok

    def deleted() -> tuple[str, ...]:
        timeline = str(job.cluster.manifest.history.timeline)
        expire(repository, KEEP, lambda: 0, confirm=True, running=Running(timeline))
        return expire(repository, KEEP, lambda: HOUR, confirm=True, running=Running(timeline)).deleted

    assert not deleted()
    check_restores(job, stopped.frames[-1].last, stopped)
    discarded = stopped.manifest.history.records[running == "parent" :]
    retire(repository, [str(record.timeline) for record in discarded], 0)
    assert deleted()


def test_the_cache_of_a_timeline_expires_with_its_log(job):
    caches = []
    for _ in range(2):
        runs(job, 1)
        caches.append(f"seals-{job.cluster.manifest.history.timeline}")
        job.repository().write_record(LOG, caches[-1], {"files": {}})
    thin(job, 7)
    assert set(caches) & set(job.repository().record_names(LOG)) == {caches[-1]}


def test_a_higher_timeline_stays_fenced_when_its_log_expires(job):
    production = job.cluster
    timeline = production.manifest.history.timeline
    fork(job)
    work(job)
    job.cluster.write_special(Ended(timeline, "fenced"))
    job.cluster.seal()
    job.cluster = production
    repository = job.repository()
    for _ in range(8):
        production.wall_ns += DAY
        backup, _ = work(job, verified=False)
        assert verify(repository, Scope(backup=backup, record=True)).ok
    expire(repository, KEEP, lambda: 0, confirm=True)
    assert expire(repository, KEEP, lambda: HOUR, confirm=True).deleted
    assert lineage_of(open_log(repository), LATEST).timeline == timeline
    assert Repository(job.path).verify().ok
