"""A second cluster writes to the repository: a disk copy on the same timeline, or a staging copy on its own.

The backup of a disk copy is contradicted if the archived log has other entries up to its index. A staging
copy is a restore that kept the repository of production. Its timeline conflicts with that of production until
an operator retires one. `standing_of` reports such a problem for one timeline.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup.
"""

import asyncio
import shlex
import shutil
import time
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

KEEP = Keep(snapshot_days=1, full_days=1, weekly_days=1)


def restore_options(months, target=LATEST, repo=None, **more):
    root = str(months.root / "restored")
    repo = str(repo or months.path)
    return RestoreOptions(target, root, "n1", "h1:7878", repo=repo, segment_bytes=SEGMENT_BYTES, **more)


def plan(months, options):
    return plan_restore(make_env(RealDisk(), months.cluster.wall_ns + DAY), options)


def restored_rows(months, *target, **more):
    """Restore, by default to `latest`, and return the rows."""
    options = restore_options(months, *target, **more)
    shutil.rmtree(options.destination.root, ignore_errors=True)
    asyncio.run(restore(make_env(RealDisk(), months.cluster.wall_ns + DAY), plan(months, options)))
    return rows_in(RealDisk(), options.destination.root)


def expire_twice(months, running=NOT_RUNNING):
    """Mark the expired files, and delete them a day later. Returns the result of the second run."""
    for now_ns in (T0, T0 + DAY):
        done = expire(months.repository(), KEEP, lambda at=now_ns: at, confirm=True, running=running)
    return done


# --- a disk copy ---------------------------------------------------------------------------------


@pytest.fixture
def twins(tmp_path):
    """Production and its disk copy: two clusters with the same id and timeline, and the same log so far."""
    pair = Months(tmp_path / "production"), Months(tmp_path / "copy")
    for months in pair:
        months.pass_days(1)
    return pair


def write(months, day, count):
    """Write `count` entries on this day, whose key differs between the twins."""
    months.cluster.wall_ns = T0 + day * DAY
    for number in range(count):
        months.cluster.put(months.root.name, number)


@pytest.mark.parametrize("own_rows", [2, 5, 9], ids=["ends before", "ends there", "passes"])
@pytest.mark.parametrize("then_more", [False, True])
def test_a_backup_that_the_log_contradicts_is_not_restored_or_counted(twins, own_rows, then_more):
    """The backup of the disk copy follows 5 entries. Production archives fewer, as many, or more."""
    production, clone = twins
    write(clone, day=2, count=5)
    foreign = clone.cluster.snapshot(backup=f"{production.path}/snapshots").snapshot_id
    production.verify(production.repository())

    write(production, day=3, count=own_rows)
    production.cluster.seal()
    if then_more:
        write(production, day=3, count=1)
        production.cluster.seal()

    # A restore passes over the backup, with a note.
    assert any(foreign in note for note in plan(production, restore_options(production)).notes)
    assert restored_rows(production) == production.cluster.rows

    # The listing reports it, and the restorable window ends with the log of production.
    listing = list_repository(production.repository(), KEEP, T0)
    assert [entry.id for entry in listing.backups if not entry.verified] == [foreign]
    assert [type(problem) for problem in listing.problems] == [WrongHistory]
    [window] = listing.timelines[0].windows
    assert window.last_index == production.cluster.log.last.index

    # Expiry does not rely on it.
    expire_twice(production)
    assert restored_rows(production) == production.cluster.rows


def test_a_contradicted_backup_is_refused_as_a_target(twins):
    production, clone = twins
    write(clone, day=2, count=2)
    foreign = clone.cluster.snapshot(backup=f"{production.path}/snapshots").snapshot_id
    write(production, day=3, count=5)
    production.cluster.seal()

    with pytest.raises(WrongHistory):
        Repository(production.path).restore(production.root / "restored", until_name=foreign)


def test_the_remedy_deletes_a_contradicted_backup_where_it_was_found(twins, monkeypatch):
    production, clone = twins
    write(clone, day=2, count=2)
    foreign = clone.cluster.snapshot(backup=f"{production.path}/snapshots").snapshot_id
    write(production, day=3, count=5)
    production.cluster.seal()

    [remedy] = {
        problem.remedy
        for problem in Repository(production.path).verify().problems
        if foreign in problem.message
    }
    assert run_admin(shlex.split(remedy.partition("neumann-admin")[2]), {}, monkeypatch).code == 0
    assert foreign not in {backup.id for backup in production.repository().backups()}


def test_a_restore_with_only_a_contradicted_backup_is_refused(twins):
    production, clone = twins
    shutil.rmtree(production.path / "snapshots")
    (production.path / "snapshots").mkdir()
    segment_files(f"{production.path}/wal")[0].unlink()
    write(clone, day=2, count=5)
    clone.cluster.snapshot(backup=f"{production.path}/snapshots")
    write(production, day=3, count=2)
    production.cluster.seal()

    with pytest.raises(WrongHistory):
        plan(production, restore_options(production))


def test_a_writer_proves_that_the_archived_log_is_a_prefix_of_its_own(twins):
    production, clone = twins
    write(clone, day=3, count=5)
    manifest = clone.cluster.snapshot()

    def admit_clone():
        log = clone.cluster.log
        writer = SimpleNamespace(has_log_point=lambda end: log.end_at(end.index) == end)
        admission.admit(production.repository(), manifest, writer, protect="")

    admit_clone()
    write(production, day=2, count=2)  # earlier and shorter, so the backup alone shows no contradiction
    production.cluster.seal()
    with pytest.raises(WrongHistory):
        admit_clone()


# --- a staging copy ------------------------------------------------------------------------------


@pytest.fixture
def staged(tmp_path):
    """Production, and a staging cluster that has written its own timeline to the same repository."""
    months = Months(tmp_path)
    months.pass_days(4)

    env = make_env(RealDisk(), months.cluster.wall_ns + SECOND)
    options = restore_options(months).replace(data_dir=str(tmp_path / "staging"))
    asyncio.run(restore(env, plan_restore(env, options)))
    staging = Cluster.restored(months.cluster, options.destination.root, months.cluster.rows)
    staging.wall_ns = months.cluster.wall_ns + 2 * SECOND
    staging.put("staging", 1)
    staging.snapshot(backup=f"{months.path}/snapshots")
    return months, staging


def test_the_plan_warns_a_node_that_will_write_to_its_source(tmp_path):
    months = Months(tmp_path)
    months.pass_days(1)

    def warns(**more):
        return any("--as-new-cluster" in note for note in plan(months, restore_options(months, **more)).notes)

    assert warns(protect=str(months.path))
    assert not warns(protect=str(months.path), as_new_cluster=True)
    assert not warns(protect="/elsewhere")


@pytest.mark.integration
@pytest.mark.parametrize("production_writes", [False, True])
def test_retiring_a_staging_timeline_restores_latest(staged, tmp_path, production_writes):
    months, staging = staged
    repository = months.repository()
    production_timeline = months.cluster.manifest.history.timeline
    staging_timeline = staging.manifest.history.timeline
    if production_writes:
        months.cluster.wall_ns += 60 * SECOND
        months.cluster.put("production", 1)
        months.cluster.seal()

    # The remedy names the staging timeline. Only that one can be retired, also by a prefix of its id.
    assert standing_of(repository, production_timeline).problem.remedy.endswith(f" {staging_timeline}")
    with pytest.raises(RefusedByState):
        retire.retire(
            repository, [str(production_timeline)], time.time_ns(), running=str(production_timeline)
        )
    prefix = str(staging_timeline)[:6]
    retired = retire.retire(repository, [prefix], time.time_ns(), running=str(production_timeline))
    assert retired == [staging_timeline]
    with pytest.raises(RefusedByState):
        retire.retire(repository, [str(production_timeline)], time.time_ns())

    assert standing_of(repository, production_timeline).problem is None
    assert repository.find("latest").manifest.history.timeline == production_timeline
    assert "--undo" in standing_of(repository, staging_timeline).problem.remedy

    # Restores follow production, in a copy too. The staging timeline can still be restored by its id.
    (tmp_path / "offsite").mkdir()
    copy(repository, months.repository(tmp_path / "offsite"), lambda: T0)
    now = Target(TargetKind.TIME, "now", time_ns=months.cluster.now_ns)
    assert restored_rows(months) == restored_rows(months, now) == months.cluster.rows
    assert restored_rows(months, repo=tmp_path / "offsite") == months.cluster.rows
    assert restored_rows(months, timeline=str(staging_timeline)) == staging.rows
    timelines = list_repository(repository, KEEP, T0).timelines
    assert [timeline.state for timeline in timelines] == ["lives", "retired"]

    # Reinstating it brings the conflict back.
    retire.reinstate(repository, [str(staging_timeline)])
    assert standing_of(repository, production_timeline).problem


@pytest.mark.integration
def test_retiring_a_staging_timeline_resumes_retention(staged):
    months, staging = staged
    production_timeline = str(months.cluster.manifest.history.timeline)
    staging_timeline = str(staging.manifest.history.timeline)
    assert staging_timeline in expire_twice(months, Running(production_timeline)).held

    # After the retirement, expiry is held only beside a node of the retired timeline.
    retire.retire(months.repository(), [staging_timeline], time.time_ns())
    before = files_in(months.path)
    assert expire_twice(months, Running(staging_timeline)).held
    assert files_in(months.path) == before
    assert expire_twice(months).deleted
    assert restored_rows(months) == months.cluster.rows

    # The backup of the staging timeline expires by its age.
    months.pass_days(3)
    expire_twice(months)
    backups = list_repository(months.repository(), KEEP, T0).backups
    assert {backup.timeline for backup in backups} == {production_timeline}


def test_a_timeline_with_backups_and_no_log_is_a_conflict_too(staged):
    months, staging = staged
    for path in (months.path / "wal").glob("00000002-*"):
        path.unlink()

    conflict = standing_of(months.repository(), months.cluster.manifest.history.timeline).problem
    assert conflict.remedy.endswith(f" {staging.manifest.history.timeline}")


def test_a_retired_parent_still_has_the_times_before_the_fork(staged):
    months, staging = staged
    repository = months.repository()
    before_ns = months.cluster.now_ns
    rows = dict(months.cluster.rows)

    # This time the restored cluster is the one to keep, and a forgotten node of its parent writes.
    months.cluster.wall_ns += 60 * SECOND
    months.cluster.put("forgotten node", 1)
    months.cluster.seal()
    parent = months.cluster.manifest.history.timeline
    child = staging.manifest.history.timeline
    assert standing_of(repository, child).problem.remedy.endswith(f" {parent}")

    retire.retire(repository, [str(parent)], time.time_ns())
    assert standing_of(repository, child).problem is None
    assert restored_rows(months) == staging.rows
    assert restored_rows(months, Target(TargetKind.TIME, "before", time_ns=before_ns)) == rows
