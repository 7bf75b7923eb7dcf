"""The history of a row skips the log between two backups only where that cannot hide a change.

`write_month` builds a repository with 30 daily backups and their log, in which the row OLD_KEY changes once.
`serving` offers a directory as a fake S3 bucket, which counts the downloads.
"""

import shutil
import time

import pytest

import neumann
import neumann.sync
from tests.support.aged_repository import OLD_KEY, TABLE, write_month
from tests.support.bucket import LOCATION, serving
from tests.support.repositories import created

pytestmark = pytest.mark.integration


def history_and_entries(repo, *arguments):
    """Return the changes of a history, and the number of log entries that it replayed."""
    totals = []
    changes = list(repo.history(*arguments, progress=lambda _, total: totals.append(total)))
    return changes, totals[-1]


def test_a_month_costs_the_day_of_the_change_and_the_last_one(tmp_path, monkeypatch):
    segments_a_day = 8
    entries_a_day = write_month(tmp_path, segments_a_day, rows_a_segment=5)

    with serving(tmp_path) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        [change], entries = history_and_entries(neumann.Repository(LOCATION), TABLE, OLD_KEY)

    assert change.before.revision == 1
    assert change.index == entries_a_day * 21 // 2 + 1  # The first entry after ten and a half days.
    assert entries == 2 * entries_a_day
    segment_downloads = sum(count for key, count in bucket.downloads.items() if key.endswith(".wal"))
    assert segment_downloads <= 3 * segments_a_day


def test_backups_change_no_answer(tmp_path):
    """Each step is followed by a backup. The same repository without its backups gives the truth."""
    created(tmp_path / "repo")
    repo = neumann.Repository(tmp_path / "repo")
    data = tmp_path / "data"

    def run_steps(*steps):
        with neumann.sync.open(data, protect=repo.location, backup_every=0, timeout_s=60) as db:
            for step in steps:
                step(db)
                db.put("t", "clock", time.time())
                db.backup(repo.location)
            db.wait_protected(60)

    def extend(db, key):
        db.batch([neumann.Extend("t", key, db.get("t", key).revision, 7200)])

    def create(db):
        for key in ("still", "rewritten", "extended", "undone"):
            db.put("t", key, 1)

    def change(db):
        db.put("t", "rewritten", 1)
        db.put("t", "brief", 1)
        db.delete("t", "brief")
        extend(db, "extended")

    run_steps(
        create,
        lambda db: None,
        change,
        lambda db: extend(db, "extended"),
        lambda db: db.put("t", "undone", 2),
    )

    # Restore an earlier backup, and write on the new timeline.
    backups = repo.list().backups
    repo.restore(data, until_name=backups[1].id)
    run_steps(lambda db: None, lambda db: db.put("t", "undone", 3))

    shutil.copytree(repo.location, tmp_path / "log", ignore=shutil.ignore_patterns("snapshots"))
    log_alone = neumann.Repository(tmp_path / "log")

    change_counts = {"still": 1, "rewritten": 2, "extended": 3, "brief": 2, "undone": 2}
    for key, count in change_counts.items():
        changes, entries = history_and_entries(repo, "t", key)
        expected, all_entries = history_and_entries(log_alone, "t", key)
        assert changes == expected
        assert len(changes) == count
        # Some log is skipped, except for `brief`: no backup has that row, so it could have existed at any
        # time.
        assert (entries < all_entries) == (key != "brief")
        since = changes[0].index + 1
        assert list(repo.history("t", key, since)) == list(log_alone.history("t", key, since))
