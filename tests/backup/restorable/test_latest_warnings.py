"""`restore latest` takes the complete backup with the highest index, and warns of what that leaves out.

Unlike `restore --until latest`, it replays no log. The warning advises that option only where it would help.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup. `note_log` records the ends of the archived log, so that
their loss can be noticed.
"""

import shutil

import pytest

from neumann import Repository
from neumann.backup.archive.claim import record_use
from neumann.backup.archive.running import NOT_RUNNING
from neumann.backup.files.extent import note_log
from neumann.backup.files.repository import BACKUP
from neumann.backup.restorable.latest_warnings import latest_warnings
from neumann.backup.restore.notes import warnings_in
from neumann.format import names
from neumann.format.manifest import Archiving
from tests.support.cli import run_admin
from tests.support.histories import Cluster, segment_files
from tests.support.months import Months

ADVICE = "--until latest"


@pytest.fixture
def months(tmp_path):
    """A repository with two daily backups, `older` and `newest`, each with a record."""
    history = Months(tmp_path)
    history.pass_days(2)
    for backup in history.repository().backups():
        history.repository().write_record(BACKUP, backup.id, {"name": ""})
    return history


@pytest.fixture
def newest(months):
    return months.repository().backups()[0].published


@pytest.fixture
def older(months):
    return months.repository().backups()[1].published


@pytest.fixture
def restore(months, monkeypatch):
    """A function that runs `neumann-admin restore`, and returns its warnings."""

    def run(expected, backup="latest", repo=months.path):
        """Assert that the restore reaches the backup `expected`, and prints its warnings despite --quiet."""
        words = (
            "restore",
            backup,
            "--repo",
            repo,
            "--to",
            months.root / f"restored-{backup}",
            "--node-id",
            "n1",
        )
        result = run_admin((*words, "--quiet", "--format", "json"), {}, monkeypatch)

        assert result.code == 0, result
        assert result.json["restored"]["index"] == expected.index
        warnings = warnings_in(result.json["plan"]["notes"])
        assert all(warning in result.err for warning in warnings)
        return warnings

    return run


def archive_a_write(cluster):
    cluster.put("later", 1)
    cluster.seal()


def roll_back(months, index):
    """Restore to this index, and run on the new timeline without a write or a backup."""
    months.restore(index)
    shutil.rmtree(months.path / "snapshots" / months.cluster.manifest.snapshot_id)
    months.cluster.seal()


def test_an_idle_log_is_no_reason_to_warn(months, newest, restore):
    months.cluster.seal()
    note_log(months.repository())
    assert not restore(newest)


def test_a_store_without_an_archive_gets_no_warning(months, restore):
    months.cluster.manifest = months.cluster.manifest._replace(archiving=Archiving(False, 0))
    months.pass_days(1)
    shutil.rmtree(months.path / "wal")
    assert not restore(months.cluster.manifest.point)


def test_a_repository_that_never_had_the_log_gets_no_warning(months, newest, restore):
    """This is what `backup --repo` leaves if the cluster archives its log elsewhere."""
    shutil.rmtree(months.path / "wal")
    note_log(months.repository())
    assert not restore(newest)


def test_a_backups_only_copy_gets_no_warning(months, newest, restore):
    copy = months.root / "copy"
    copy.mkdir()
    assert Repository(months.path).copy_to(copy, backups_only=True).ok
    assert not restore(newest, repo=copy)


@pytest.mark.parametrize("writer", range(3))
def test_it_warns_of_later_writes_on_any_timeline_of_the_lineage(months, newest, restore, writer):
    # Three timelines continue each other, and only one of them writes.
    for number in range(3):
        if number:
            roll_back(months, months.cluster.log.last.index)
        if number == writer:
            archive_a_write(months.cluster)

    [warning] = restore(newest)
    assert ADVICE in warning
    assert not restore(newest, newest.id), "a backup that is named by its id needs no warning"


def test_the_advice_holds_after_the_restore(months, newest, restore, monkeypatch):
    """Bug: it was `--until latest`, which by then meant the timeline that lacks those writes."""
    archive_a_write(months.cluster)
    last_write = months.cluster.log.last.index - 1  # The seal follows it.
    [warning] = restore(newest)
    roll_back(months, newest.index)

    advice = warning[warning.index(ADVICE) :].split()
    words = "restore", *advice, "--repo", months.path, "--to", months.root / "advised", "--format", "json"

    assert run_admin(words, {}, monkeypatch).json["plan"]["cut"]["timeline"] == advice[-1]
    assert run_admin(words, {}, monkeypatch).json["restored"]["index"] >= last_write


def test_it_does_not_advise_writes_that_a_restore_has_dropped(months, newest, restore):
    archive_a_write(months.cluster)
    roll_back(months, newest.index)
    roll_back(months, months.cluster.log.last.index)

    assert not restore(newest)


def test_it_takes_an_abandoned_backup_and_names_the_one_that_checks_use(months, newest, older, restore):
    roll_back(months, older.index)
    archive_a_write(months.cluster)

    [warning] = restore(newest)
    assert f" {older.id}" in warning
    assert ADVICE not in warning


def test_it_warns_if_a_restore_has_abandoned_every_backup(months, newest, restore):
    roll_back(months, 1)
    [warning] = restore(newest)
    assert str(months.cluster.manifest.history.timeline) in warning


def test_a_conflict_with_a_rehearsal_is_only_a_warning(months, restore):
    production = months.cluster
    root = months.root / "rehearsal"
    Repository(months.path).restore(root, until="latest")
    rehearsal = Cluster.restored(production, str(root), production.rows)
    rehearsal.seal()
    months.pass_days(1)

    [warning] = restore(production.manifest.point)
    assert all(str(side.manifest.history.timeline) in warning for side in (production, rehearsal))


@pytest.mark.parametrize(
    "damage", ["garbage", "unreadable", "gap", "lost end", "lost timeline", "lost archive", "lost stream"]
)
def test_it_warns_if_damage_hides_the_later_writes(months, newest, restore, damage):
    months.cluster.seal()
    if damage == "lost timeline":
        roll_back(months, newest.index)
    archive_a_write(months.cluster)
    written = segment_files(months.cluster.archive)[-1]

    match damage:
        case "garbage":
            written.write_bytes(b"garbage" * 100)
        case "unreadable":
            months.cluster.seal()
            months.cluster.seal()
            written.unlink()
            written.symlink_to(written)  # a link to itself cannot be read
        case "gap":
            months.cluster.seal()
            written.unlink()
        case "lost end":
            note_log(months.repository())
            written.unlink()
        case "lost timeline":
            note_log(months.repository())
            history = months.path / "wal" / names.history_name(months.cluster.manifest.history.timeline)
            for path in (history, *segment_files(months.cluster.archive)[-2:]):
                path.unlink()
        case "lost archive":
            note_log(months.repository())
            shutil.rmtree(months.path / "wal")
        case "lost stream":
            # Only the record that a node has streamed its log here is left.
            record_use(months.repository().backend, months.cluster.manifest.history)
            shutil.rmtree(months.path / "wal")

    [warning] = restore(newest)
    assert ADVICE not in warning


@pytest.mark.parametrize("lost", ["directory", "manifest", "*.table"])
def test_it_names_a_later_backup_that_is_lost(months, newest, older, restore, lost):
    if lost == "directory":
        shutil.rmtree(newest.path)
    else:
        next(months.path.glob(f"snapshots/{newest.id}/{lost}")).unlink()

    on_backup, on_log = restore(older)
    assert newest.id in on_backup
    assert ADVICE in on_log


def test_a_deleted_or_unfinished_backup_is_not_lost(months, newest, older, restore):
    shutil.copytree(newest.path, months.path / "snapshots/99-1", ignore=shutil.ignore_patterns("manifest"))
    Repository(months.path).delete(newest.id, force=True)

    [warning] = restore(older)
    assert ADVICE in warning


def test_it_warns_if_the_records_of_backups_cannot_be_listed(months, newest):
    repository = months.repository()
    backup = repository.find(newest.id)
    records = months.path / "records" / BACKUP
    shutil.rmtree(records)
    records.symlink_to(months.root / "unmounted")

    assert len(latest_warnings(repository, backup, NOT_RUNNING)) == 1
