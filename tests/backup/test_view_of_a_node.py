"""The node beside a command may have no leader, be outdated or be foreign. That harms no repository.

Commands ask the local node for its timeline, the branch of the history that it is on. `Running` is its
answer, and a `ClusterView` adds how far it has archived. A node that is not serving cannot show that its
timeline is still the current one. `timeline_of(cluster)` is the id of a cluster's timeline.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup.
"""

import time

import pytest

from neumann.backup import manage, verify
from neumann.backup.archive.running import NOT_RUNNING, Running
from neumann.backup.archive.targets import LATEST, Target, TargetKind
from neumann.backup.copy import copy
from neumann.backup.expire import expire
from neumann.backup.files import retire
from neumann.backup.files.check_records import read_checks
from neumann.backup.listing import list_repository
from neumann.backup.restorable.coverage import Archived, ClusterView
from neumann.backup.restore.notes import warnings_in
from neumann.backup.restore.plan import Request
from neumann.backup.restore.prepare import planned
from neumann.backup.retention.policy import Keep
from neumann.errors import ArchiveGap, BadInput, BeyondArchive, Corrupt, RefusedByState, WrongHistory
from neumann.offline.changes.compare import diff
from neumann.runtime import file_env
from tests.backup.archive.restored import restored
from tests.backup.restore.restoring import timeline_of
from tests.support.bits import flip
from tests.support.histories import T0
from tests.support.months import DAY, Months, files_in

KEEP = Keep(snapshot_days=1, full_days=1, weekly_days=1)


@pytest.fixture
def months(tmp_path, monkeypatch):
    """The repository of production, with two daily backups."""
    monkeypatch.setattr(verify, "_RECHECK_S", 0)  # no pause before a check looks again
    months = Months(tmp_path)
    months.pass_days(2)
    return months


@pytest.fixture
def survivor(months):
    """A node of production that has lost its quorum."""
    return Running(timeline_of(months.cluster), is_serving=False)


@pytest.fixture
def rehearsal(months):
    """A restore of production's first entry, with a write and a verified backup in the same repository."""
    rehearsal = restored(months.cluster, 1, f"{months.root}/rehearsal")
    backup = rehearsal.snapshot(backup=f"{months.path}/snapshots").snapshot_id
    assert verify.verify(months.repository(), verify.Scope(backup=backup, record=True)).ok
    return rehearsal


def plan_read(months, running, target=LATEST, timeline=""):
    """Plan a read of the past beside this node. Returns the timeline that it follows, and its warnings."""
    repository = months.repository()
    request = Request(target, running=running, timeline=timeline)
    with planned(file_env(repository.files), request, repository) as plan:
        return str(plan.path.cut.history.timeline), warnings_in(plan.notes)


def assert_nothing_expires(months, running):
    """Assert that expiry is held, and that it does not advise retiring a timeline."""
    before = files_in(months.path)
    for now_ns in (T0, T0 + DAY):
        result = expire(months.repository(), KEEP, lambda at=now_ns: at, confirm=True, running=running)
        assert result.held
        assert not result.marked
        assert "timeline-retire" not in result.held
    assert files_in(months.path) == before


def test_a_lost_quorum_alone_changes_nothing(months, survivor):
    months.pass_days(3)
    assert plan_read(months, survivor) == (survivor.timeline, [])
    assert expire(months.repository(), KEEP, lambda: T0, confirm=True, running=survivor).marked


def test_reads_follow_the_repository_and_name_both_timelines(months, survivor, rehearsal):
    followed, [warning] = plan_read(months, survivor)
    assert followed == timeline_of(rehearsal)
    assert followed in warning
    assert survivor.timeline in warning

    # A diff and the checks warn too.
    repository = months.repository()
    with diff(file_env(repository.files), repository, 1, "latest", None, "", running=survivor) as changes:
        assert changes.until.timeline == followed
        assert len(changes.warnings) == 1
    for scope in (verify.QUICK, verify.ONE_BACKUP, verify.FULL):
        report = verify.verify(repository, scope, cluster=ClusterView(None, survivor))
        assert report.ok
        assert len(report.warnings) == 1


def test_a_read_is_silent_if_something_else_decides(months, survivor, rehearsal):
    """A time before the fork, a serving node, an explicit timeline, or a retirement leaves no doubt."""
    earlier = Target(TargetKind.TIME, "earlier", time_ns=months.cluster.frames[0].time_ns)
    assert plan_read(months, survivor, earlier) == (survivor.timeline, [])
    assert plan_read(months, Running(survivor.timeline)) == (survivor.timeline, [])
    assert plan_read(months, survivor, timeline=timeline_of(rehearsal)) == (timeline_of(rehearsal), [])
    retire.retire(months.repository(), [survivor.timeline], time.time_ns())
    assert plan_read(months, survivor) == (timeline_of(rehearsal), [])


def test_neither_timeline_loses_a_backup(months, survivor, rehearsal):
    assert_nothing_expires(months, survivor)

    repository = months.repository()
    *last_of_each, older = repository.backups()
    manage.delete(repository, older.id, T0, force=True)
    for backup in last_of_each:
        with pytest.raises(RefusedByState) as refused:
            manage.delete(repository, backup.id, T0, running=survivor)
        assert "last_verified" in refused.value.detail["reasons"]


def test_in_a_conflict_reads_are_refused_and_checks_keep_the_side_of_the_node(months, survivor, rehearsal):
    months.pass_days(1)  # Production writes after the rehearsal has forked.
    with pytest.raises(WrongHistory):
        plan_read(months, survivor)

    # A check verifies the backup of production, and names both timelines.
    report = verify.verify(months.repository(), verify.FULL, cluster=ClusterView(None, survivor))
    assert report.ok
    assert report.backup.id == months.cluster.manifest.snapshot_id
    [warning] = report.warnings
    assert survivor.timeline in warning
    assert timeline_of(rehearsal) in warning

    # Beside a node of the rehearsal, a pin does not guess a side.
    outdated = Running(timeline_of(rehearsal), is_serving=False)
    with pytest.raises(BadInput):
        manage.pin(months.repository(), "latest", running=outdated)

    listing = list_repository(months.repository(), KEEP, T0, report)
    assert [timeline.id for timeline in listing.timelines if timeline.state == "lives"] == [survivor.timeline]
    assert_nothing_expires(months, survivor)


def test_a_time_that_is_too_early_gets_the_windows_of_today(months, rehearsal):
    too_early = Target(TargetKind.TIME, "too early", time_ns=T0 - DAY)
    for timeline in ("", timeline_of(months.cluster)):
        with pytest.raises(BeyondArchive) as refused:
            plan_read(months, NOT_RUNNING, too_early, timeline)
        assert timeline_of(months.cluster) in refused.value.remedy
        assert (timeline_of(rehearsal) in refused.value.remedy) == (not timeline)


def test_a_refused_read_names_the_timeline_of_the_node(months, survivor, rehearsal):
    with pytest.raises(BeyondArchive) as refused:
        plan_read(months, survivor, Target(TargetKind.TIME, "too late", time_ns=T0 + 9 * DAY))
    assert f"--timeline {survivor.timeline}" in refused.value.remedy


def test_a_timeline_that_the_repository_lacks_is_disputed_only_in_its_own_cluster(months):
    months.pass_days(3)
    just_restored = Running("2-new", is_serving=False, cluster_id=months.cluster.manifest.history.cluster_id)

    _, [warning] = plan_read(months, just_restored)
    assert "2-new" in warning
    assert_nothing_expires(months, just_restored)
    assert plan_read(months, Running("2-new", is_serving=False, cluster_id=bytes(16))) == (
        timeline_of(months.cluster),
        [],
    )


# --- what a check records ------------------------------------------------------------------------


def node_ahead(months):
    """Return the view of a node that has archived up to index 1000, more than its repository has."""
    archived = Archived(months.cluster.manifest.history.cluster_id, timeline_of(months.cluster), 1000)
    return ClusterView(archived, repositories=frozenset([str(months.path)]))


def foreign_node(months):
    """Return the view of a node of another cluster."""
    return ClusterView(Archived(bytes(16), "1-other", 0), repositories=frozenset([str(months.path)]))


def offsite_copy(months):
    (months.root / "offsite").mkdir()
    offsite = months.repository(months.root / "offsite")
    copy(months.repository(), offsite, lambda: T0)
    return offsite


def failures_and_records(repository, cluster):
    """Run a drill. Returns the types of its problems, and the checks that it has recorded."""
    before = read_checks(repository)
    report = verify.verify(repository, verify.FULL_DRILL, cluster=cluster)
    return set(map(type, report.problems)), [
        check for check in read_checks(repository) if check not in before
    ]


@pytest.mark.parametrize(("node", "error"), [(node_ahead, ArchiveGap), (foreign_node, WrongHistory)])
def test_a_mismatch_is_not_recorded_but_corruption_beside_it_is(months, node, error):
    offsite = offsite_copy(months)
    assert failures_and_records(offsite, node(months)) == ({error}, [])
    assert not verify.verify(offsite, verify.QUICK).known_losses

    # Corrupt the newest backup. The record blames the table file, and not the mismatch.
    newest, older = offsite.backups()
    [name] = newest.tables - older.tables
    table = months.root / "offsite/snapshots" / newest.id / name
    table.chmod(0o600)
    flip(table, 20)
    problem_types, [check] = failures_and_records(offsite, node(months))
    assert problem_types == {error, Corrupt}
    assert name in check.error
    assert "cluster" not in check.error


def test_a_missing_end_is_recorded_in_the_configured_repository(months):
    problem_types, [check] = failures_and_records(months.repository(), node_ahead(months))
    assert problem_types == {ArchiveGap}
    assert check.error


def test_the_missing_end_of_an_abandoned_timeline_is_not_recorded(months, rehearsal):
    assert failures_and_records(months.repository(), node_ahead(months)) == ({ArchiveGap}, [])


def test_a_gap_in_a_rehearsal_does_not_fail_a_backup_of_production(months, survivor):
    rehearsal = restored(months.cluster, months.cluster.manifest.point.index, f"{months.root}/rehearsal")
    rehearsal.put("later", 1)
    rehearsal.seal()
    min((months.path / "wal").glob(f"*{timeline_of(rehearsal).partition('-')[2]}*.wal")).unlink()

    assert failures_and_records(months.repository(), ClusterView(None, survivor)) == ({ArchiveGap}, [])
