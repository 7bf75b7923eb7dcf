"""Transactions."""

import pytest

from neumann import Put
from neumann.errors import LockLost, RefusedByState
from tests.contract import covers


def values(rows):
    return {row.key: row.value for row in rows}


@covers("Store.transact", "Transaction.get", "Transaction.put", "Transaction.delete", "Transaction.scan")
def test_only_a_transaction_sees_its_writes_before_the_commit(db, name):
    db.batch([Put(name, "a", 1), Put(name, "b", 2)])

    def move(tx):
        tx.put(name, "c", tx.get(name, "a").value)
        tx.delete(name, "a")
        assert tx.get(name, "a") is None
        assert values(db.scan(name)) == {"a": 1, "b": 2}
        return values(tx.scan(name))

    assert db.transact(move) == values(db.scan(name)) == {"b": 2, "c": 1}


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("changed", ["present", "absent", "range/new"])
def test_a_transaction_runs_again_if_what_it_read_has_changed(db, name, changed, writes):
    db.put(name, "present", 0)
    db.get_many(name, ["present", "absent"])  # A shared store now has them in its row cache.
    totals = []

    def add_up(tx):
        rows = [tx.get(name, "present"), tx.get(name, "absent")]
        if changed == "range/new":
            rows += tx.scan(name, prefix="range/")
        if not totals:
            db.batch([Put(name, changed, 1), Put(name, "last", 1)])
        rows.append(tx.get(name, "last"))
        totals.append(sum(row.value for row in rows if row))
        if writes:
            tx.put(name, "total", totals[-1])
        return totals[-1]

    assert db.transact(add_up) == 2
    assert totals == [1, 2]


def test_a_scan_inside_the_range_of_another_hides_no_conflict(db, name):
    counts = []

    def count(tx):
        counts.append(len(list(tx.scan(name, start="a", stop="z"))))
        assert not list(tx.scan(name, start="b", stop="c"))
        if len(counts) == 1:
            db.put(name, "m", 0)
        tx.put(name, "z", counts[-1])

    db.transact(count)
    assert db.get(name, "z").value == 1


def test_a_transaction_that_raises_writes_nothing(db, name):
    def fail(tx):
        tx.put(name, "k", 1)
        raise KeyError

    with pytest.raises(KeyError):
        db.transact(fail)
    assert db.get(name, "k") is None


def test_a_transaction_ends_with_its_function(db, name):
    ended = db.transact(lambda tx: tx)
    with pytest.raises(RefusedByState):
        ended.put(name, "k", 1)


def test_a_transaction_is_fenced_by_its_lock(db, name):
    with db.lock(name) as held:
        db.transact(lambda tx: tx.put(name, "k", 1), held=held)
    with pytest.raises(LockLost):
        db.transact(lambda tx: tx.put(name, "k", 2), held=held)
    assert db.get(name, "k").value == 1
