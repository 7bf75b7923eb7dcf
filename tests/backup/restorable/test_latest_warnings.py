"""`restore latest` takes the complete backup with the highest index, and warns of what that leaves out."""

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
    made = Months(tmp_path)
    made.pass_days(2)
    for backup in made.repository().backups():
        made.repository().write_record(BACKUP, backup.id, {"name": ""})
    return made


@pytest.fixture
def newest(months):
    return months.repository().backups()[0].published


@pytest.fixture
def older(months):
    return months.repository().backups()[1].published


@pytest.fixture
def restore(months, monkeypatch):
    def run(expected, word="latest", repo=months.path):
        """The warnings of a quiet restore, which must reach the expected backup."""
        words = ("restore", word, "--repo", repo, "--to", months.root / f"restored-{word}", "--node-id", "n1")
        ended = run_admin((*words, "--quiet", "--format", "json"), {}, monkeypatch)
        assert ended.code == 0, ended
        assert ended.json["restored"]["index"] == expected.index
        warnings = warnings_in(ended.json["plan"]["notes"])
        assert all(warning in ended.err for warning in warnings)
        return warnings

    return run


def write(cluster):
    cluster.put("later", 1)
    cluster.seal()


def go_back(months, index):
    """Restore, and run without a write or a backup."""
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
    (copy := months.root / "copy").mkdir()
    assert Repository(months.path).copy_to(copy, backups_only=True).ok
    assert not restore(newest, repo=copy)


@pytest.mark.parametrize("writer", range(3))
def test_it_warns_of_later_writes_on_any_timeline_of_the_lineage(months, newest, restore, writer):
    for number in range(3):
        if number:
            go_back(months, months.cluster.log.last.index)
        if number == writer:
            write(months.cluster)
    [warning] = restore(newest)
    assert ADVICE in warning
    assert not restore(newest, newest.id)


def test_it_does_not_advise_writes_that_a_restore_has_dropped(months, newest, restore):
    write(months.cluster)
    go_back(months, newest.index)
    go_back(months, months.cluster.log.last.index)
    assert not restore(newest)


def test_it_leads_forward_again_and_names_the_backup_of_the_checks(months, newest, older, restore):
    go_back(months, older.index)
    write(months.cluster)
    [warning] = restore(newest)
    assert f" {older.id}" in warning
    assert ADVICE not in warning


def test_it_warns_if_a_restore_has_abandoned_every_backup(months, newest, restore):
    go_back(months, 1)
    [warning] = restore(newest)
    assert str(months.cluster.manifest.history.timeline) in warning


def test_a_conflict_with_a_rehearsal_is_only_a_warning(months, restore):
    production, root = months.cluster, months.root / "rehearsal"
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
        go_back(months, newest.index)
    write(months.cluster)
    written = segment_files(months.cluster.archive)[-1]
    match damage:
        case "garbage":
            written.write_bytes(b"garbage" * 100)
        case "unreadable":
            months.cluster.seal()
            months.cluster.seal()
            written.unlink()
            written.symlink_to(written)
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
    shutil.rmtree(records := months.path / "records" / BACKUP)
    records.symlink_to(months.root / "unmounted")
    assert len(latest_warnings(repository, backup, NOT_RUNNING)) == 1
