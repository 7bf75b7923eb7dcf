"""A second site with its own retention, and copies that have only backups."""

import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.backends.router import Backends
from neumann.backup import manage
from neumann.backup.copy import copy
from neumann.backup.expire import WAIT_NS, expire
from neumann.backup.files import retire
from neumann.backup.files.check_records import READ, RESTORE, Check, write_check
from neumann.backup.files.copy_records import successful_copies
from neumann.backup.files.repository import BACKUP, COPY, RepositoryFiles
from neumann.backup.retention.policy import Keep
from neumann.env.disk import RealDisk
from neumann.errors import Corrupt, NotFound, RefusedByState
from neumann.format import names
from neumann.format.ids import Timeline
from neumann.format.special import Ended
from neumann.format.times import time_text
from tests.backup.steps import before_step
from tests.support.bits import flip
from tests.support.cli import files, run_admin
from tests.support.histories import T0
from tests.support.memory_backend import OBJECT_STORE, MemoryBackend, Storage
from tests.support.months import DAY, Months, files_in

pytestmark = pytest.mark.integration

SHORT = Keep(snapshot_days=2, full_days=2, weekly_days=2)


@pytest.fixture
def months(tmp_path):
    return Months(tmp_path)


@pytest.fixture
def offsite(tmp_path):
    (tmp_path / "offsite").mkdir()
    return tmp_path / "offsite"


def copy_now(months, target, **options):
    return copy(months.repository(), months.repository(target), lambda: months.cluster.now_ns, **options)


def expire_now(months, repository, keep):
    """Mark, and delete an hour later."""
    expire(repository, keep, lambda: months.cluster.now_ns, confirm=True)
    return expire(repository, keep, lambda: months.cluster.now_ns + WAIT_NS, confirm=True).deleted


def ids(repository):
    return [backup.id for backup in repository.backups()]


def rows_at(location, **target):
    with Repository(location).open_at(**target) as past:
        return {row.key: row.value for row in past.scan("t")}


def rows_of_day(day):
    return {f"k{one}": one for one in range(1, day + 1)} | {"last": day}


@pytest.mark.release
@pytest.mark.timeout(600)
def test_sixty_weekly_copies_transfer_nothing_twice_and_keep_a_year(months, offsite):
    storage = Storage()
    backends = Backends(RealDisk())
    backends.mount(MemoryBackend("s3://memory/repo", storage, OBJECT_STORE))
    source = months.repository()
    target = RepositoryFiles(backends, "s3://memory/repo", b"t")
    expected = {}
    rows = {}
    table_bytes = {}
    moved_bytes = 0
    for week in range(60):
        months.day += 5
        months.pass_days(2)
        rows |= {f"k{day}": day for day in (months.day - 1, months.day)} | {"last": months.day}
        newest = source.find("latest")
        expected[newest.id] = dict(rows)
        if week == 1:
            pinned = manage.pin(source, newest.id).id
        tables = (months.path / "snapshots" / newest.id).glob("*.table")
        table_bytes |= {path.name: path.stat().st_size for path in tables}
        done = copy(source, target, lambda: months.cluster.now_ns, backups_only=True)
        assert done.ok
        assert done.backups == (newest.id,)
        assert not done.log_files
        moved_bytes += done.moved_bytes
        # As in a weekly job, each run deletes what the one before has marked.
        expire(source, Keep(weekly_days=30), lambda: months.cluster.now_ns, confirm=True)
        expire(target, Keep(), lambda: months.cluster.now_ns, confirm=True)
    assert moved_bytes == sum(table_bytes.values())
    assert len(ids(source)) < 16
    expire_now(months, target, Keep())
    assert set(ids(target)) == {pinned, *list(expected)[-53:]}
    for key, data in storage.objects.items():
        (offsite / key).parent.mkdir(parents=True, exist_ok=True)
        (offsite / key).write_bytes(data)
    for backup in ids(target):
        assert rows_at(offsite, until_name=backup) == expected[backup]
    assert rows_at(offsite, until="latest") == rows
    assert Repository(offsite).verify("restore").ok


def test_what_expired_at_the_target_is_not_transferred_again_but_what_was_lost_is(months, offsite):
    months.pass_days(8)
    copy_now(months, offsite)
    deleted = expire_now(months, months.repository(offsite), SHORT)
    assert {path.partition("/")[0] for path in deleted} == {"snapshots", "wal"}
    kept = files_in(offsite)
    done = copy_now(months, offsite)
    assert done.ok
    assert not done.moved_bytes
    assert files_in(offsite) == kept
    min(offsite.glob("wal/*.wal")).unlink()
    shutil.rmtree(offsite / "snapshots" / ids(months.repository(offsite))[-1])
    assert copy_now(months, offsite).ok
    assert files_in(offsite) == kept
    oldest = manage.pin(months.repository(), ids(months.repository())[-1]).id
    assert copy_now(months, offsite).backups == (oldest,)
    assert Repository(offsite).verify().ok


def test_expired_files_return_if_a_restore_makes_latest_need_them(months, offsite):
    months.pass_days(3, every=2)
    index = months.cluster.log.last[0]
    months.pass_days(6)
    copy_now(months, offsite)
    expire_now(months, months.repository(offsite), SHORT)
    months.restore(index)
    shutil.rmtree(months.path / "snapshots" / ids(months.repository())[0])
    months.pass_days(1, every=100)
    assert copy_now(months, offsite).ok
    assert rows_at(offsite, until="latest") == rows_at(months.path, until="latest")


@pytest.mark.parametrize("backups_only", [False, True])
def test_a_copy_writes_only_its_record_at_the_source_and_cannot_change_its_mode(
    months, offsite, backups_only
):
    months.pass_days(3, every=2)
    before = files(months.path)
    assert copy_now(months, offsite, backups_only=backups_only).ok
    [(changed, _)] = files(months.path).items() ^ before.items()
    assert changed.startswith("records/copy/")
    [success] = successful_copies(months.repository())
    assert (success.data_time_ns - T0) // DAY == (2 if backups_only else 3)
    before = files(offsite)
    with pytest.raises(RefusedByState):
        copy_now(months, offsite, backups_only=not backups_only)
    assert files(offsite) == before


def test_a_copy_that_is_overtaken_in_a_table_file_succeeds(months, offsite):
    months.pass_days(1)
    overtaken = []

    def overtake():
        if any(offsite.glob("snapshots/*/*.table.*.tmp")):
            overtaken.append(copy_now(months, offsite, backups_only=True))

    for step in range(10):
        shutil.rmtree(offsite)
        offsite.mkdir()
        with before_step(step, overtake):
            assert copy_now(months, offsite, backups_only=True, start_over=True).ok
        assert rows_at(offsite, until="latest") == rows_of_day(1)
    assert overtaken
    assert all(done.ok for done in overtaken)


def unmount(offsite):
    offsite.rename(offsite.with_name("the-real-site"))
    (offsite / "lost+found").mkdir(parents=True)


@pytest.mark.parametrize("backups_only", [False, True])
def test_an_empty_mount_point_is_refused_until_the_copy_starts_over(months, offsite, backups_only):
    months.pass_days(1)
    source = Repository(months.path)
    assert source.copy_to(offsite, backups_only=backups_only).ok
    unmount(offsite)
    link = offsite.with_name("link")
    link.symlink_to(offsite)
    before = files(months.path)
    for target in (offsite, f"{offsite}/", link):
        with pytest.raises(RefusedByState):
            source.copy_to(target, backups_only=backups_only)
    assert [path.name for path in offsite.iterdir()] == ["lost+found"]
    assert files(months.path) == before
    assert source.copy_to(offsite, backups_only=backups_only, start_over=True).ok
    months.pass_days(1)
    assert source.copy_to(offsite, backups_only=backups_only).ok
    kept = files_in(offsite)
    assert source.copy_to(offsite, backups_only=backups_only, start_over=True).ok
    assert files_in(offsite) == kept
    assert rows_at(offsite, until="latest") == rows_of_day(2)


def test_a_corrupt_record_does_not_make_an_empty_mount_point_a_new_target(months, offsite, monkeypatch):
    months.pass_days(1)
    words = "backup-copy", "--repo", months.path, offsite
    assert run_admin(words, {}, monkeypatch).code == 0
    unmount(offsite)
    flip(next(months.path.glob("records/copy/*")), 30)
    assert run_admin(words, {}, monkeypatch).code == 9
    assert run_admin((*words, "--start-over"), {}, monkeypatch).code == 0


def test_the_lost_copy_no_longer_counts_after_a_failed_start_over(months, offsite):
    months.pass_days(2)
    assert copy_now(months, offsite).ok
    unmount(offsite)
    flip(months.path / "snapshots" / ids(months.repository())[0] / "manifest", 20)
    assert not copy_now(months, offsite, start_over=True).ok
    assert not successful_copies(months.repository())


def forget_checks(months):
    shutil.rmtree(months.path / "records" / "check")


def test_the_newest_backup_is_copied_although_it_was_never_verified(months, offsite):
    for day in (1, 2):
        months.pass_days(1)
        forget_checks(months)
        assert copy_now(months, offsite, backups_only=True).ok
        assert rows_at(offsite, until="latest") == rows_of_day(day)


def test_a_source_without_a_backup_is_refused(months, offsite):
    months.pass_days(1, every=2)
    with pytest.raises(RefusedByState):
        copy_now(months, offsite, backups_only=True)
    assert not files(offsite)


def fail_check(months, backup, kind):
    timeline = str(backup.manifest.history.timeline)
    check = Check(backup.id, kind, months.cluster.now_ns + 10**9, "a test", timeline, 0, 0)
    write_check(months.repository(), check)


@pytest.mark.parametrize("harm", ["unverified", "after its check", "rows", "restore test", "manifest"])
def test_bad_backups_fail_the_copy_which_takes_the_newest_good_one(months, offsite, harm):
    source = months.repository()
    months.pass_days(4)
    *bad, good, oldest = source.backups()
    if harm in ("unverified", "rows"):
        forget_checks(months)
    for backup in bad:
        directory = months.path / "snapshots" / backup.id
        if harm == "rows":
            source.write_record(BACKUP, backup.id, {"rows": 99, "content_digest": "00", "counted_by": "n1"})
        elif harm == "restore test":
            fail_check(months, backup, RESTORE)
        elif harm == "manifest":
            flip(directory / "manifest", 20)
        else:
            flip(directory / names.table_name(backup.manifest.tables[0].digest), 20)
    for expected in ((good.id,), ()):
        done = copy_now(months, offsite, backups_only=True)
        assert [error.code for error in done.problems] == [Corrupt.code] * 2
        assert (done.backups, done.newest_backup) == (expected, good.id)
        assert rows_at(offsite, until="latest") == rows_of_day(2)
        assert Repository(offsite).verify().ok
        assert not successful_copies(source)
    assert oldest.id not in ids(months.repository(offsite))


def test_a_new_backup_ends_the_failures_of_a_corrupt_one(months, offsite):
    months.pass_days(2)
    bad = months.repository().find("latest")
    path = months.path / "snapshots" / bad.id / names.table_name(bad.manifest.tables[0].digest)
    data = path.read_bytes()
    path.unlink()  # the node's own file may be a hard link to it
    path.write_bytes(data)
    flip(path, 20)
    assert not copy_now(months, offsite, backups_only=True).ok
    months.pass_days(1)
    assert copy_now(months, offsite, backups_only=True).ok
    assert rows_at(offsite, until="latest") == rows_of_day(3)


def test_a_backup_that_was_repaired_after_a_failed_check_is_copied(months, offsite):
    months.pass_days(2)
    fail_check(months, months.repository().find("latest"), READ)
    assert copy_now(months, offsite, backups_only=True).ok
    assert rows_at(offsite, until="latest") == rows_of_day(2)


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_a_failed_copy_keeps_the_last_success(months, offsite, is_from_earlier_release):
    source = months.repository()
    months.pass_days(1)
    copy_now(months, offsite, backups_only=True)
    if is_from_earlier_release:
        [(name, record)] = source.read_records(COPY).items()
        del record["success"]
        source.write_record(COPY, name, record)
    [success] = successful_copies(source)
    months.pass_days(1)
    next((months.path / "snapshots" / ids(source)[0]).glob("*.table")).unlink()
    for _ in range(2):
        assert not copy_now(months, offsite, backups_only=True).ok
        assert successful_copies(source) == [success]


@pytest.mark.parametrize("harm", ["table file", "manifest", "missing"])
def test_latest_never_falls_back_to_an_older_backup_and_the_next_copy_repairs_it(months, offsite, harm):
    for _ in range(2):
        months.pass_days(1)
        copy_now(months, offsite, backups_only=True)
    newer, older = months.repository(offsite).backups()
    name = "manifest" if harm == "manifest" else min(newer.tables - older.tables)
    path = offsite / "snapshots" / newer.id / name
    path.unlink() if harm == "missing" else flip(path, 20)
    with pytest.raises(Corrupt):
        rows_at(offsite, until="latest")
    assert rows_at(offsite, until_name=older.id) == rows_of_day(1)
    assert not Repository(offsite).verify().ok
    assert Repository(months.path).copy_to(offsite, backups_only=True).ok
    assert rows_at(offsite, until="latest") == rows_of_day(2)


def test_latest_follows_a_restore_and_a_retirement(months, offsite):
    source = months.repository()
    months.pass_days(3)
    copy_now(months, offsite, backups_only=True)
    months.restore(source.backups()[-1].published.index)
    months.pass_days(1)
    assert copy_now(months, offsite, backups_only=True).ok
    assert rows_at(offsite, until="latest") == {"k1": 1, "k4": 4, "last": 4}
    assert Repository(offsite).verify("restore").ok
    retire.retire(source, [str(months.cluster.manifest.history.timeline)], months.cluster.now_ns)
    assert copy_now(months, offsite, backups_only=True).ok
    assert rows_at(offsite, until="latest") == rows_of_day(3)


def test_the_copy_fails_while_its_latest_is_a_backup_that_a_restore_has_undone(months, offsite):
    source = months.repository()
    months.pass_days(2)
    assert copy_now(months, offsite, backups_only=True).ok
    months.restore(source.backups()[-1].published.index)
    shutil.rmtree(source.backups()[0].published.path)  # a real restore stores no backup
    months.pass_days(1, every=2)
    problems = copy_now(months, offsite, backups_only=True).problems
    assert [type(error) for error in problems] == [RefusedByState]
    months.pass_days(1)
    assert copy_now(months, offsite, backups_only=True).ok
    assert rows_at(offsite, until="latest") == {"k1": 1, "k3": 3, "k4": 4, "last": 4}


def test_a_node_that_archives_in_the_copy_ends_the_mode(tmp_path, offsite):
    source = Repository(tmp_path / "repo")
    with neumann.sync.open(tmp_path / "first", protect=source.location) as db:
        db.put("t", "copied", 1)
        db.wait_protected()
        db.backup(source.location)
        assert source.verify().ok
        assert source.copy_to(offsite, backups_only=True).ok
        db.put("t", "lost", 2)
    target = Repository(offsite)
    assert target.verify("restore").ok
    plan = target.restore(tmp_path / "dry", until="latest", dry_run=True)
    assert any(plan.base in note and time_text(plan.time_ns, 0) in note for note in plan.notes)
    with neumann.sync.open(tmp_path / "second", protect=offsite, restore_if_missing=True) as db:
        db.put("t", "new", 3)
    assert rows_at(offsite, until="latest") == {"copied": 1, "new": 3}
    assert target.verify().ok
    with pytest.raises(RefusedByState):
        source.copy_to(offsite, backups_only=True)
    for path in offsite.glob("wal/*.*"):
        path.unlink()
    with pytest.raises(NotFound):
        rows_at(offsite, until="latest")
    assert not target.verify().ok


def abandon_a_fenced_timeline(months, offsite):
    """Both sites get a backup of a timeline that is then fenced, and left by a restore. Returns its index."""
    months.pass_days(1)
    first = months.cluster.log.last[0]
    months.restore(first - 1)
    months.pass_days(1)
    abandoned = months.cluster.log.last[0]
    assert copy_now(months, offsite, backups_only=True).ok
    months.cluster.write_special(Ended(Timeline(9, 9), "a test"))
    months.cluster.seal()
    months.restore(first)
    assert copy_now(months, offsite, backups_only=True).ok
    assert rows_at(offsite, until="latest") == rows_of_day(1)
    return abandoned


def test_copies_continue_after_the_log_of_a_fenced_timeline_has_expired(months, offsite):
    abandon_a_fenced_timeline(months, offsite)
    months.pass_days(5)
    expire_now(months, months.repository(), SHORT)
    assert not copy_now(months, offsite, backups_only=True).problems
    assert rows_at(offsite, until="latest") == rows_at(months.path, until="latest")


def test_copies_follow_a_restore_of_a_fenced_timeline(months, offsite):
    index = abandon_a_fenced_timeline(months, offsite)
    [marker] = offsite.glob("wal/*.retired")
    months.restore(index, timeline=str(names.parse_retired(marker.name)))
    assert not copy_now(months, offsite, backups_only=True).problems
    assert rows_at(offsite, until="latest") == rows_of_day(2)


def test_keep_weekly_days_sets_the_retention_of_the_target(months, offsite, monkeypatch):
    for _ in range(4):
        months.day += 6
        months.pass_days(1)
        copy_now(months, offsite, backups_only=True)
    oldest = f"snapshots/{ids(months.repository(offsite))[-1]}"
    target = Repository(offsite)
    assert not target.expire(keep_days=1).marked
    words = "expire", "--repo", offsite, "--keep-days", 1, "--keep-weekly-days", 15, "--confirm"
    assert run_admin(words, {}, monkeypatch).code == 0
    assert target.expire(keep_days=1, keep_weekly_days=15).waiting == (oldest,)
