"""`revert` undoes a list of row changes. The changes are built from reads, so no repository is needed.

Its result equals (number of reverted rows, changes skipped as conflicts). A conflict is a row that was
written again after its change.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
"""

import time

import pytest

from neumann import Extend, RowChange
from neumann.errors import BadInput, ConditionFailed, WrongHistory

HOUR_NS = 3600 * 10**9


def write_change(db, table, key, value):
    """Write the value, or delete the row for None, and return that change."""
    before = db.get(table, key)
    index = db.delete(table, key) if value is None else db.put(table, key, value)
    after = db.get(table, key)
    return RowChange(
        table,
        key,
        before,
        after,
        before_expires_ns=None,
        after_expires_ns=None,
        cluster_id=db.status()["cluster_id"],
        writes=1,
        index=index,
    )


def contents(db, table):
    return {row.key: row.value for row in db.scan(table)}


@pytest.fixture
def mistakes(db, name):
    """Three changes to undo, in this order: of the rows "updated", "deleted" and "new"."""
    db.put(name, "deleted", b"\xff")
    db.put(name, "updated", {1: 2.0})
    return [
        write_change(db, name, "updated", 0),
        write_change(db, name, "deleted", None),
        write_change(db, name, "new", 0),
    ]


@pytest.mark.covers("Store.revert")
def test_a_revert_is_one_batch_and_can_be_repeated(db, name, mistakes):
    db.put(name, "good", 1)

    assert db.revert(iter(mistakes)) == (3, [])
    assert contents(db, name) == {"deleted": b"\xff", "good": 1, "updated": {1: 2.0}}
    assert db.get(name, "deleted").revision == db.get(name, "updated").revision

    assert db.revert(mistakes) == (0, [])
    assert db.revert([]) == (0, [])


def test_a_later_write_is_a_conflict_even_with_the_same_value(db, name, mistakes):
    db.put(name, "updated", 0)

    with pytest.raises(ConditionFailed) as raised:
        db.revert(mistakes)
    assert raised.value.detail["rows"] == [[name, "updated"]]
    assert contents(db, name) == {"new": 0, "updated": 0}

    assert db.revert(mistakes, skip_conflicts=True) == (2, mistakes[:1])
    assert contents(db, name) == {"deleted": b"\xff", "updated": 0}


def test_a_later_extend_is_a_conflict(db, name, mistakes):
    db.batch([Extend(name, "updated", mistakes[0].after.revision, expires_in=3600)])
    assert db.revert(mistakes, skip_conflicts=True) == (2, mistakes[:1])


def test_bad_changes_are_refused_before_any_write(db, name, mistakes):
    other = mistakes[0]._replace(key="other")
    invalid = [other._replace(key=""), other._replace(before=1), other._replace(table="locks")]

    for bad in (mistakes[0], "text", *invalid):
        with pytest.raises(BadInput):
            db.revert([*mistakes, bad])
    with pytest.raises(WrongHistory):
        db.revert([*mistakes, other._replace(cluster_id="0" * 32)])

    assert contents(db, name) == {"new": 0, "updated": 0}


def test_an_expired_row_is_not_brought_back(db, name, mistakes):
    expired = [mistake._replace(before_expires_ns=time.time_ns() - HOUR_NS) for mistake in mistakes[:2]]

    assert db.revert(expired) == (1, [])
    assert contents(db, name) == {"new": 0}


def test_a_row_gets_back_its_expiry_time(db, name, mistakes):
    expires_ns = time.time_ns() + HOUR_NS
    expiring = mistakes[0]._replace(before_expires_ns=expires_ns)

    assert db.revert([expiring]) == (1, [])
    # The store keeps the expiry as a number of seconds after the write, in a table of its own.
    [record] = [row for row in db.scan("neumann_expiry") if row.value["table"] == name]
    assert record.time_ns + record.value["seconds"] * 1e9 == pytest.approx(expires_ns, abs=60e9)

    # The row is now as it was before that change. For a change without the expiry time, it is a conflict.
    assert db.revert([expiring]) == (0, [])
    assert db.revert(mistakes[:1], skip_conflicts=True) == (0, mistakes[:1])


def test_fields_are_put_back_beside_later_writes(db, name):
    db.put(name, "order", {"total": 70, "state": "new"})
    changes = [
        write_change(db, name, "order", {"total": 0, "state": "new", "bug": 1}),
        write_change(db, name, "new", {}),
    ]
    db.put(name, "order", {"total": 0, "state": "paid", "bug": 1})

    for bad in ("total", [], [1]):
        with pytest.raises(BadInput):
            db.revert(changes, fields=bad)

    assert db.revert(changes, fields=["total", "bug"]) == (1, [])
    assert contents(db, name) == {"order": {"total": 70, "state": "paid"}, "new": {}}


def test_by_value_accepts_a_row_that_was_written_again(db, name, mistakes):
    db.put(name, "updated", 0)
    db.put(name, "new", 0.0)  # A float is not the integer 0, so this is a conflict.

    assert db.revert(mistakes, skip_conflicts=True, by_value=True) == (2, mistakes[2:])


def test_an_absent_row_whose_mistaken_expiry_has_passed_is_put_back(db, name, mistakes):
    db.delete(name, "updated")

    # The row was not due to expire yet, so it was deleted on purpose.
    expiring = mistakes[0]._replace(after_expires_ns=time.time_ns() + HOUR_NS)
    assert db.revert([expiring], skip_conflicts=True) == (0, [expiring])

    # If it was due, its absence is a result of the mistake.
    assert db.revert([mistakes[0]._replace(after_expires_ns=time.time_ns() - HOUR_NS)]) == (1, [])
    assert db.get(name, "updated").value == {1: 2.0}
