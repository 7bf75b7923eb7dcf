"""The reverted rows, unique jobs and backup-only copies that 0.5.0 stored are still usable.

In repairs-v3.2.tar.gz, `data/` is a protected store on its third timeline, `repo/` its claimed repository,
and `offsite/` a copy with backups only. A revert gave one row back its expiry, and one job has a unique key;
both last until 2035. The table `orders` is still damaged, and `changes.jsonl` is the output of `diff` since
the restore point "whole".
"""

from pathlib import Path

import pytest

import neumann.sync
from tests.released.stores import revert
from tests.support.cluster import must

KEY = neumann.key("ü ☃", 43)
# The table `orders` at the restore point, and now.
GOOD = {"a": {"total": 70, "scan": b"\0\xff"}, "b": {"total": 1.5}, KEY: [None, 2**63]}
DAMAGED = {"a": {"total": 0}, "c": "inserted", KEY: [None, 0]}


@pytest.fixture
def stored(tmp_path):
    must(["tar", "-xzf", Path(__file__).with_name("repairs-v3.2.tar.gz"), "-C", tmp_path])
    return tmp_path


def rows(db, table):
    return {row.key: row.value for row in db.scan(table)}


@pytest.mark.integration
@pytest.mark.parametrize("is_restored", [False, True])
def test_the_reverted_row_and_the_unique_job_are_intact(stored, is_restored):
    directory = stored / ("new" if is_restored else "data")
    with neumann.sync.open(directory, protect=stored / "repo", restore_if_missing=is_restored) as db:
        assert rows(db, "orders") == DAMAGED
        assert rows(db, "sessions") == {"s": "kept"}

        # A job with the same unique key is not added again: the put returns the id of the stored job.
        mail = db.queue("mail")
        assert mail.put("again", unique="ann") == db.get("ids", "job").value
        assert [job.value for job in mail.jobs("waiting")] == ["welcome"]


def test_the_repository_has_the_changes_of_all_timelines(stored):
    repository = neumann.Repository(stored / "repo")
    assert {change.key for change in repository.diff("whole", tables=["orders"])} == {*GOOD, *DAMAGED}

    deletion, revert = repository.history("sessions", "s", since="whole")
    assert (deletion.after, revert.after.value) == (None, "kept")


def test_the_copy_with_backups_only_has_the_rows(stored):
    with neumann.Repository(stored / "offsite").open_at("latest") as past:
        assert rows(past, "orders") == DAMAGED


@pytest.mark.integration
def test_the_file_of_changes_reverts_the_damage(stored, monkeypatch):
    monkeypatch.chdir(stored)  # revert saves its undo file in the working directory
    with neumann.sync.open("data", protect="repo") as db:
        revert("changes.jsonl")
        assert rows(db, "orders") == GOOD
