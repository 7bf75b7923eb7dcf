"""A second cluster writes to the repository: a disk copy on the same timeline, or a staging copy on its
own."""

from __future__ import annotations

import asyncio
import shlex
import shutil
from types import SimpleNamespace

import pytest

from neumann import Repository
from neumann.backup import admission
from neumann.backup.archive.running import NOT_RUNNING, Running
from neumann.backup.archive.targets import LATEST, Target, TargetKind
from neumann.backup.copy import copy
from neumann.backup.expire import expire
from neumann.backup.files import retire
from neumann.backup.listing import list_repository
from neumann.backup.retention.policy import Keep
from neumann.backup.standing import standing_of
from neumann.env.disk import RealDisk
from neumann.errors import RefusedByState, WrongHistory
from tests.support.cli import run_admin
from tests.support.histories import SECOND, SEGMENT_BYTES, T0, Cluster, make_env, rows_in, segment_files
from tests.support.months import DAY, Months, files_in
from tests.support.restores import RestoreOptions, plan_restore, restore

KEEP = Keep(1, 1, 1)


def request(months, target=LATEST, repo=None, **more):
    root, repo = str(months.root / "restored"), str(repo or months.path)
    return RestoreOptions(target, root, "n1", "h1:7878", repo=repo, segment_bytes=SEGMENT_BYTES, **more)


def plan(months, wanted):
    return plan_restore(make_env(RealDisk(), months.cluster.wall_ns + DAY), wanted)


def restored_rows(months, *target, **more):
    wanted = request(months, *target, **more)
    shutil.rmtree(wanted.destination.root, ignore_errors=True)
    asyncio.run(restore(make_env(RealDisk(), months.cluster.wall_ns + DAY), plan(months, wanted)))
    return rows_in(RealDisk(), wanted.destination.root)


def expire_twice(months, running=NOT_RUNNING):
    for now_ns in (T0, T0 + DAY):
        done = expire(months.repository(), KEEP, lambda at=now_ns: at, confirm=True, running=running)
    return done


# --- a disk copy ---------------------------------------------------------------------------------


@pytest.fixture
def twins(tmp_path):
    """Two clusters with the same id and timeline, and the same log so far."""
    pair = Months(tmp_path / "production"), Months(tmp_path / "copy")
    for months in pair:
        months.pass_days(1)
    return pair


def write(months, day, count):
    months.cluster.wall_ns = T0 + day * DAY
    for number in range(count):
        months.cluster.put(months.root.name, number)


@pytest.mark.parametrize("own_rows", [2, 5, 9], ids=["ends before", "ends there", "passes"])
@pytest.mark.parametrize("then_more", [False, True])
def test_a_backup_that_the_log_contradicts_is_not_restored_or_counted(twins, own_rows, then_more):
    production, clone = twins
    write(clone, 2, 5)
    foreign = clone.cluster.snapshot(backup=f"{production.path}/snapshots").snapshot_id
    production.verify(production.repository())
    for count in [own_rows, 1][: 1 + then_more]:
        write(production, 3, count)
        production.cluster.seal()
    assert any(foreign in note for note in plan(production, request(production)).notes)
    assert restored_rows(production) == production.cluster.rows
    listing = list_repository(production.repository(), KEEP, T0)
    assert [one.id for one in listing.backups if not one.verified] == [foreign]
    assert [type(problem) for problem in listing.problems] == [WrongHistory]
    assert [window.last_index for window in listing.timelines[0].windows] == [
        production.cluster.log.last.index
    ]
    expire_twice(production)
    assert restored_rows(production) == production.cluster.rows


def test_a_contradicted_backup_is_refused_as_a_target(twins):
    production, clone = twins
    write(clone, 2, 2)
    foreign = clone.cluster.snapshot(backup=f"{production.path}/snapshots").snapshot_id
    write(production, 3, 5)
    production.cluster.seal()
    with pytest.raises(WrongHistory):
        Repository(production.path).restore(production.root / "restored", until_name=foreign)


def test_the_remedy_deletes_a_contradicted_backup_where_it_was_found(twins, monkeypatch):
    production, clone = twins
    write(clone, 2, 2)
    foreign = clone.cluster.snapshot(backup=f"{production.path}/snapshots").snapshot_id
    write(production, 3, 5)
    production.cluster.seal()
    [remedy] = {one.remedy for one in Repository(production.path).verify().problems if foreign in one.message}
    assert run_admin(shlex.split(remedy.partition("neumann-admin")[2]), {}, monkeypatch).code == 0
    assert foreign not in {backup.id for backup in production.repository().backups()}


def test_a_restore_with_only_a_contradicted_backup_is_refused(twins):
    production, clone = twins
    shutil.rmtree(production.path / "snapshots")
    (production.path / "snapshots").mkdir()
    segment_files(f"{production.path}/wal")[0].unlink()
    write(clone, 2, 5)
    clone.cluster.snapshot(backup=f"{production.path}/snapshots")
    write(production, 3, 2)
    production.cluster.seal()
    with pytest.raises(WrongHistory):
        plan(production, request(production))


def test_a_writer_proves_that_the_archived_log_is_a_prefix_of_its_own(twins):
    production, clone = twins
    write(clone, 3, 5)
    manifest = clone.cluster.snapshot()

    def check():
        log = clone.cluster.log
        writer = SimpleNamespace(has_log_point=lambda end: log.end_at(end.index) == end)
        admission.admit(production.repository(), manifest, writer, protect="")

    check()
    write(production, 2, 2)  # earlier and shorter, so the backup alone shows no contradiction
    production.cluster.seal()
    with pytest.raises(WrongHistory):
        check()


# --- a staging copy ------------------------------------------------------------------------------


@pytest.fixture
def staged(tmp_path):
    """Production, which continues after a staging copy has written its own timeline to the repository."""
    months = Months(tmp_path)
    months.pass_days(4)
    env, wanted = make_env(RealDisk(), months.cluster.wall_ns + SECOND), request(months)
    wanted = wanted.replace(data_dir=str(tmp_path / "staging"))
    asyncio.run(restore(env, plan_restore(env, wanted)))
    staging = Cluster.restored(months.cluster, wanted.destination.root, months.cluster.rows)
    write_ns = months.cluster.wall_ns + 2 * SECOND
    staging.wall_ns = write_ns
    staging.put("staging", 1)
    staging.snapshot(backup=f"{months.path}/snapshots")
    return months, staging


def test_the_plan_warns_a_node_that_will_write_to_its_source(tmp_path):
    months = Months(tmp_path)
    months.pass_days(1)

    def warns(**more):
        return any("--as-new-cluster" in note for note in plan(months, request(months, **more)).notes)

    assert warns(protect=str(months.path))
    assert not warns(protect=str(months.path), as_new_cluster=True)
    assert not warns(protect="/elsewhere")


@pytest.mark.integration
@pytest.mark.parametrize("production_writes", [False, True])
def test_retiring_a_staging_timeline_restores_latest(staged, tmp_path, production_writes):
    months, staging = staged
    repository = months.repository()
    own, other = months.cluster.manifest.history.timeline, staging.manifest.history.timeline
    if production_writes:
        months.cluster.wall_ns += 60 * SECOND
        months.cluster.put("production", 1)
        months.cluster.seal()
    assert standing_of(repository, own).problem.remedy.endswith(f" {other}")
    with pytest.raises(RefusedByState):
        retire.retire(repository, [str(own)], T0, running=str(own))
    assert retire.retire(repository, [str(other)[:6]], T0, running=str(own)) == [other]
    with pytest.raises(RefusedByState):
        retire.retire(repository, [str(own)], T0)
    assert standing_of(repository, own).problem is None
    assert repository.find("latest").manifest.history.timeline == own
    assert "--undo" in standing_of(repository, other).problem.remedy
    (tmp_path / "offsite").mkdir()
    copy(repository, months.repository(tmp_path / "offsite"), lambda: T0)
    now = Target(TargetKind.TIME, "now", time_ns=months.cluster.now_ns)
    assert restored_rows(months) == restored_rows(months, now) == months.cluster.rows
    assert restored_rows(months, repo=tmp_path / "offsite") == months.cluster.rows
    assert restored_rows(months, timeline=str(other)) == staging.rows
    assert [timeline.state for timeline in list_repository(repository, KEEP, T0).timelines] == [
        "lives",
        "retired",
    ]
    retire.reinstate(repository, [str(other)])
    assert standing_of(repository, own).problem


@pytest.mark.integration
def test_retiring_a_staging_timeline_resumes_retention(staged):
    months, staging = staged
    own, other = (str(one.manifest.history.timeline) for one in (months.cluster, staging))
    assert other in expire_twice(months, Running(own)).held
    retire.retire(months.repository(), [other], T0)
    before = files_in(months.path)
    assert expire_twice(months, Running(other)).held
    assert files_in(months.path) == before
    assert expire_twice(months).deleted
    assert restored_rows(months) == months.cluster.rows
    months.pass_days(3)
    expire_twice(months)
    assert {one.timeline for one in list_repository(months.repository(), KEEP, T0).backups} == {own}


def test_a_timeline_with_backups_and_no_log_is_a_conflict_too(staged):
    months, staging = staged
    for path in (months.path / "wal").glob("00000002-*"):
        path.unlink()
    conflict = standing_of(months.repository(), months.cluster.manifest.history.timeline).problem
    assert conflict.remedy.endswith(f" {staging.manifest.history.timeline}")


def test_a_retired_parent_still_has_the_times_before_the_fork(staged):
    months, staging = staged
    repository, before_ns, rows = months.repository(), months.cluster.now_ns, dict(months.cluster.rows)
    months.cluster.wall_ns += 60 * SECOND
    months.cluster.put("forgotten node", 1)
    months.cluster.seal()
    parent, child = months.cluster.manifest.history.timeline, staging.manifest.history.timeline
    assert standing_of(repository, child).problem.remedy.endswith(f" {parent}")
    retire.retire(repository, [str(parent)], T0)
    assert standing_of(repository, child).problem is None
    assert restored_rows(months) == staging.rows
    assert restored_rows(months, Target(TargetKind.TIME, "before", time_ns=before_ns)) == rows
