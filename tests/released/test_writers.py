"""The writer names, files of changes and undo files that 0.7.0 stored are still usable.

In writers-v3.4.tar.gz, `data/` is a protected store in which a run of `reprice.py` is still to be reverted,
and `repo/` its repository. "whole" is the restore point before that run, and `reprice.jsonl` and
`changes.pickle` have its changes. `undo.jsonl` is the undo file of a merged revert. `damaged/` is a copy of
the repository in which a check has recorded a corrupt table file.
"""

import pickle
from pathlib import Path

import pytest

import neumann.sync
from tests.released.stores import revert, rows
from tests.support.cluster import BIN, must

# The table `orders` without that run, and with it.
GOOD = {f"o{n}": {"price": {"net": n, "tax": 1.0}, "status": "paid", "by": n % 3} for n in range(1, 7)}
REPRICED = {key: order | {"price": {"net": 0, "tax": 1.0}} for key, order in GOOD.items()}


@pytest.fixture
def stored(tmp_path, monkeypatch):
    must(["tar", "-xzf", Path(__file__).with_name("writers-v3.4.tar.gz"), "-C", tmp_path])
    monkeypatch.chdir(tmp_path)  # revert saves its undo file in the working directory
    return tmp_path


def test_the_log_has_the_names_of_its_writers(stored):
    changes = neumann.Repository("repo").history("orders", since="whole")
    # A writer is recorded as NAME:RUN.
    assert {change.writer.partition(":")[0] for change in changes} == {"reprice.py", "shop ☃"}


def test_the_pickled_changes_of_a_run_revert_in_a_restored_store(stored):
    pickled = pickle.loads((stored / "changes.pickle").read_bytes())
    repository = neumann.Repository("repo")
    assert list(repository.history(writer=pickled[0].writer, since="whole")) == pickled

    repository.restore("restored", until="latest")
    with neumann.sync.open("restored") as db:
        assert rows(db, "orders") == REPRICED
        assert db.revert(pickled, merge=True).reverted == len(GOOD)
        assert rows(db, "orders") == GOOD


@pytest.mark.integration
def test_the_cursor_the_file_of_changes_and_the_undo_file_work(stored):
    with neumann.sync.open("data", protect="repo") as db:
        cursor = (stored / "cursor").read_text()
        page = db.find("orders", {"by": neumann.one_of([1, 2])}, order_by="status", limit=3, after=cursor)
        assert [row.key for row in page] == ["o5"]

        revert("reprice.jsonl", "--merge")
        revert("undo.jsonl", "--merge")
        assert rows(db, "orders") == GOOD
        assert rows(db, "passes") == {"ann": {"level": 9, "uses": 0}}
    assert neumann.Repository("repo").verify().ok


@pytest.mark.integration
def test_the_recorded_corruption_is_still_reported(stored):
    assert "corrupt" in must([BIN / "neumann-admin", "backup-list", "--repo", "damaged"])
