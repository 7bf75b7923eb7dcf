"""Today's code can finish a repair that 0.6.0 began, with the files that it wrote.

In undone-v3.3.tar.gz, `data/` is a protected store whose orders have lost their totals since the restore
point "whole", and `repo/` is its repository. `zeroed.jsonl` and `sessions.jsonl` are the output of `history`.
`undo.jsonl` is the undo file of a revert by field, and `killed.jsonl` that of a killed revert. `restored/` is
a restore that was never started.
"""

import dataclasses
import json
import pickle
from decimal import Decimal
from pathlib import Path

import google_crc32c
import pytest

import neumann.sync
from tests.released.stores import revert, rows
from tests.support.cluster import must

TOTALS = {"a": 70, "b": 5.0, neumann.key("ü ☃", 43): 2**63 + 1}
"""The correct total of each order."""


@dataclasses.dataclass
class Item:
    price: Decimal
    shelf: str = "top"


@pytest.fixture
def stored(tmp_path, monkeypatch):
    must(["tar", "-xzf", Path(__file__).with_name("undone-v3.3.tar.gz"), "-C", tmp_path])
    monkeypatch.chdir(tmp_path)  # revert saves its undo file in the working directory
    return tmp_path


def totals(db):
    return {key: order["total"] for key, order in rows(db, "orders").items()}


def test_the_pickled_changes_are_those_of_the_repository(stored):
    pickled = pickle.loads((stored / "changes.pickle").read_bytes())
    assert [change.kind for change in pickled] == ["updated", "expired"]
    assert pickled == list(neumann.Repository("repo").history("sessions", since="whole"))


@pytest.mark.integration
def test_the_cursors_of_find_continue(stored):
    typed_cursor, plain_cursor = json.loads((stored / "cursors.json").read_text())

    with neumann.sync.open("data", protect="repo") as db:
        typed_page = db.table("items", Item).find({"shelf": "top"}, order_by="price", after=typed_cursor)
        plain_page = db.find("items", {}, order_by="price", reverse=True, after=plain_cursor)
        assert [row.key for row in typed_page] == ["i100"]
        assert [row.key for row in plain_page] == ["i100"]


@pytest.mark.integration
def test_the_restore_that_never_started_opens_and_can_be_repaired(stored):
    # The restore's note has a placeholder for the path of its repository. Fill it in, and renew the checksum.
    note = stored / "restored/scratch/downloaded"
    text = note.read_bytes().partition(b"\0")[2].replace(b"/ROOT", bytes(stored))
    note.write_bytes(b"%08x\0%b" % (google_crc32c.value(text), text))

    repository = neumann.Repository(stored / "repo")
    with neumann.sync.open("restored", protect=stored / "repo") as db:
        db.wait_protected()
        assert totals(db) == dict.fromkeys(TOTALS, 0)

        db.revert(repository.history("orders", since="whole", where={"total": 0}), fields=["total"])
        assert totals(db) == TOTALS
    assert repository.verify().ok


@pytest.mark.integration
def test_the_files_of_changes_and_the_undo_files_revert(stored):
    with neumann.sync.open("data", protect="repo") as db:
        revert("zeroed.jsonl", "--field", "total")
        revert("sessions.jsonl")
        revert("undo.jsonl", "--field", "plan")
        revert("killed.jsonl")

        assert totals(db) == TOTALS
        assert rows(db, "sessions") == {"s": "kept"}
        assert rows(db, "users") == {"ann": {"plan": "paid", "visits": 2}}
        assert rows(db, "stock") == dict.fromkeys("abcdef", 2)
