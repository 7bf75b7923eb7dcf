"""The state of a backup for each combination of records, and the agreement of the commands that show it.

`verdict_of` derives the state from the checks of a backup and from what else the repository has recorded. A
known loss is corrupt or missing data that an earlier check has recorded.

The fixture `months` (loss_faults.py) is a repository with three daily backups.
"""

from pathlib import Path

import pytest

from neumann import Repository
from neumann.backup.files.check_records import DRILL, READ, Check, blamed_tables, error_field
from neumann.backup.files.verdict import BackupState, verdict_of
from neumann.backup.restorable.losses import record_losses
from neumann.backup.verify import ONE_BACKUP, verify
from neumann.errors import ArchiveGap, Corrupt
from neumann.format import names
from neumann.format.checksum import digest
from tests.backup.corrupting import corrupt
from tests.support.cli import run_admin

# The backup has the table files A and B. OTHER is a file that no repair has touched.
A, B, OTHER = (names.table_name(digest(word)) for word in (b"a", b"b", b"other"))

# The checks that a backup may have had.
PASSED = Check("5-1", READ, 1, "", "", 5, 1)
BAD_A, BAD_B, BAD_OTHER = (PASSED._replace(error=f"/repo/tables/{name}: bad block") for name in (A, B, OTHER))
WRONG_ROWS = PASSED._replace(kind=DRILL, error="the log leads to other rows")

# Keyword arguments of `verdict_of`: the backup is a recorded loss, and then both files are repaired.
LOST = {"is_lost": True}
REPAIRED = {"is_lost": True, "repaired_tables": {A, B}}

# Each case has the backup's checks (newest first), its other records, and the expected state.
CASES = {
    "no record": ([], {}, BackupState.UNCHECKED),
    "passed": ([PASSED], {}, BackupState.VERIFIED),
    "passed after a failure": ([PASSED, BAD_A], {}, BackupState.VERIFIED),
    "failed after it passed": ([WRONG_ROWS, PASSED], {}, BackupState.FAILED),
    "its own check found corruption": ([BAD_A], LOST, BackupState.CORRUPT),
    "another backup's check found it": ([PASSED], LOST, BackupState.CORRUPT),
    "corrupt before its first check": ([], LOST, BackupState.CORRUPT),
    "only the mark is recorded": ([PASSED], {"corrupt_files": {A}}, BackupState.CORRUPT),
    "a file is gone": ([PASSED], {"incomplete": "missing"}, BackupState.INCOMPLETE),
    "incomplete and corrupt": ([BAD_A], LOST | {"incomplete": "missing"}, BackupState.INCOMPLETE),
    "contradicted": ([PASSED], {"contradiction": "another term"}, BackupState.FOREIGN),
    "repaired": ([BAD_A, PASSED], REPAIRED, BackupState.VERIFIED),
    "repaired, and never checked": ([], REPAIRED, BackupState.UNCHECKED),
    "both files repaired": ([BAD_B, BAD_A], REPAIRED, BackupState.VERIFIED),
    "one of two files repaired": ([BAD_A], REPAIRED | {"corrupt_files": {B}}, BackupState.CORRUPT),
    "one of two shared files repaired": ([PASSED], REPAIRED | {"corrupt_files": {B}}, BackupState.CORRUPT),
    "repaired, but with wrong rows": ([BAD_A, WRONG_ROWS], REPAIRED, BackupState.CORRUPT),
    "repaired, with a settled failure": ([BAD_A, PASSED, WRONG_ROWS], REPAIRED, BackupState.VERIFIED),
    "repaired, but another file is blamed": ([BAD_OTHER], REPAIRED, BackupState.CORRUPT),
    "repaired, but incomplete": ([BAD_A], REPAIRED | {"incomplete": "missing"}, BackupState.INCOMPLETE),
}


@pytest.mark.parametrize(("checks", "records", "state"), CASES.values(), ids=CASES)
def test_the_records_decide_the_state(checks, records, state):
    verdict = verdict_of(checks, **records)
    assert verdict.state is state
    assert bool(verdict.problem) != verdict.is_usable


@pytest.mark.parametrize("message", [f"{A} is bad", "reworded", f"{'long ' * 300}{A}"], ids=len)
def test_the_blamed_file_does_not_depend_on_the_wording(message):
    error = error_field([Corrupt(message, detail={"path": f"/repo/tables/{A}"})])
    assert blamed_tables(PASSED._replace(error=error)) == {A}


@pytest.mark.integration
@pytest.mark.parametrize(
    "bad",  # the positions of the corrupt backups, newest first
    [[0, 1, 2], [0], [2]],
    ids=["all", "newest", "oldest"],
)
@pytest.mark.parametrize("has_only_marks", [False, True])
def test_the_listing_counts_bad_backups_as_known_losses(months, monkeypatch, bad, has_only_marks):
    """Bug: it showed every backup as corrupt, and reported no problem."""
    repository = months.repository()
    for backup in (repository.backups()[number] for number in bad):
        corrupt(Path(backup.published.path, min(backup.tables)))
        assert not verify(repository, ONE_BACKUP._replace(backup=backup.id)).ok
    assert run_admin(["verify", "--repo", months.path], {}, monkeypatch).code == Corrupt.exit_code
    if has_only_marks:  # Only the marks on the corrupt table files remain.
        for record in [months.path / "records/log/losses.json", *months.path.glob("records/check/*")]:
            record.unlink()

    listed = run_admin(["backup-list", "--repo", months.path, "--format", "json"], {}, monkeypatch)

    assert [number for number, entry in enumerate(listed.json["backups"]) if entry["damage"]] == bad
    assert len(listed.json["known_losses"]) == len(bad)
    # Without any usable backup, `latest` needs the start of the log, which has expired.
    assert listed.code == (ArchiveGap.exit_code if len(bad) == 3 else 0)


def test_a_backup_that_is_recorded_as_corrupt_is_the_last_choice_of_a_restore(months, monkeypatch):
    def planned_base():
        """Return the id of the backup from which a restore to the state of the newest one would start."""
        words = ["restore", newest.id, "--repo", months.path, "--dry-run", "--format", "json"]
        return run_admin(words, {}, monkeypatch).json["plan"]["snapshot"]["id"]

    newest, older, _ = Repository(months.path).list().backups
    record_losses(months.repository(), [], [newest.id])

    assert planned_base() == older.id

    # Without the log, the older backup cannot reach that state.
    for segment in months.path.glob("wal/*.wal"):
        segment.unlink()
    assert planned_base() == newest.id
