"""Status, snapshots and backups."""

import pytest

import neumann
from neumann.errors import BadInput, RefusedByState
from tests.contract import covers


@covers("Store.ready", "Store.status", "Store.index")
def test_an_open_store_is_ready(db, name):
    db.ready()
    assert db.status().verdict != "DOWN"
    assert db.index() < db.put(name, "k", 1) <= db.index()


@covers("Store.backup")
def test_a_backup_has_the_acknowledged_writes(db, name, tmp_path):
    revision = db.put(name, "k", 1)
    db.backup(tmp_path)
    with neumann.Repository(tmp_path).open_at("latest") as past:
        assert past.get(name, "k").revision == revision


@covers("Store.wait_protected")
def test_an_unprotected_store_does_not_confirm_protection(db):
    with pytest.raises(RefusedByState):
        db.wait_protected()


@covers("Store.snapshot", "Store.restore_point")
def test_a_snapshot_and_a_restore_point(db):
    assert db.snapshot()["index"] > 0
    assert db.restore_point("before")["index"] > 0
    with pytest.raises(BadInput):
        db.restore_point("")
