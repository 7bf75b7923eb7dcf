"""`db.transact(function)` is atomic and serializable: it runs the function again if what it read has changed.

One call of the function is a "run". A test provokes a conflict by writing through `db`, not `tx`, during the
first run.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies.
"""

from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import pytest

from neumann import Extend, Put, one_of
from neumann.errors import BadInput, LockLost, RefusedByState
from neumann.format.command import EXPIRY_TABLE, expiry_key
from tests.contract import covers
from tests.support.outside import as_another_client


@pytest.fixture(autouse=True)
def no_early_conflict_check(monkeypatch):
    """Let each run finish even on a slow machine, because these tests record what it has seen.

    By default, a run with a conflict is stopped early after a second.
    """
    monkeypatch.setattr("neumann.client.transactions.attempt._CHECK_AFTER_S", 60.0)


def values_by_key(rows):
    return {row.key: row.value for row in rows}


@covers("Store.transact", "Transaction.get", "Transaction.put", "Transaction.delete", "Transaction.scan")
def test_only_a_transaction_sees_its_writes_before_the_commit(db, name):
    db.batch([Put(name, "a", 1), Put(name, "b", 2)])

    def move(tx):
        tx.put(name, "c", tx.get(name, "a").value)
        tx.delete(name, "a")
        assert tx.get(name, "a") is None
        with as_another_client():
            assert values_by_key(db.scan(name)) == {"a": 1, "b": 2}
        return values_by_key(tx.scan(name))

    assert db.transact(move) == values_by_key(db.scan(name)) == {"b": 2, "c": 1}


@pytest.mark.parametrize("also_writes", [False, True])
@pytest.mark.parametrize("changed_key", ["present", "absent", "range/new"])
def test_a_transaction_runs_again_if_what_it_read_has_changed(db, name, changed_key, also_writes):
    db.put(name, "present", 0)
    db.get_many(name, ["present", "absent"])  # A shared store now has them in its row cache.
    totals = []

    def add_up(tx):
        rows = [tx.get(name, "present"), tx.get(name, "absent")]
        if changed_key == "range/new":
            rows += tx.scan(name, prefix="range/")
        if not totals:  # the first run
            with as_another_client():
                db.batch([Put(name, changed_key, 1), Put(name, "last", 1)])
        rows.append(tx.get(name, "last"))
        totals.append(sum(row.value for row in rows if row))
        if also_writes:
            tx.put(name, "total", totals[-1])
        return totals[-1]

    assert db.transact(add_up) == 2

    assert totals == [1, 2]  # The first run saw only one of the two writes.


def test_a_scan_inside_the_range_of_another_hides_no_conflict(db, name):
    counts = []

    def count(tx):
        counts.append(len(list(tx.scan(name, start="a", stop="z"))))
        assert not list(tx.scan(name, start="b", stop="c"))
        if len(counts) == 1:
            with as_another_client():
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


@dataclass
class Order:
    total: Decimal
    status: str = "new"


@covers("Transaction.find")
def test_find_applies_own_writes_before_the_limit(db, name):
    db.batch([Put(name, key, {"rank": rank}) for rank, key in enumerate("abcd")])

    def reorder(tx):
        tx.delete(name, "a")
        tx.put(name, "b", {"rank": 9})
        tx.put(name, "e", {"rank": 2})
        return list(values_by_key(tx.find(name, order_by="rank", limit=3)))

    assert db.transact(reorder) == ["c", "e", "d"]


@covers("TransactionTable.find")
def test_a_typed_find_runs_again_after_a_matching_insert(db, name):
    pages = []

    def add(tx):
        orders = tx.table(name, Order)
        orders.put("own", Order(Decimal(10)))
        pages.append(list(orders.find({"status": "new"}, order_by="total")))
        if len(pages) == 1:
            with as_another_client():
                db.put(name, "other", {"total": "9.0"})
        # Continue after the first row: in the second run, that is "other".
        return list(values_by_key(orders.find({"status": "new"}, order_by="total", after=pages[-1][0])))

    assert db.transact(add) == ["own"]

    assert [len(page) for page in pages] == [1, 2]


def test_a_reader_finishes_on_a_view_even_after_its_timeout(db, name):
    """The second run reads one fixed version of the store, so the writes during it cause no third run."""
    db.batch([Put(name, key, {"run": 0}) for key in "ab"])
    runs = []

    def report(tx):
        runs.append(tx.get(name, "a").value)
        with as_another_client():
            db.batch([Put(name, key, {"run": len(runs)}) for key in "ab"])
            db.get(name, "b")  # A shared store now has the newer row in its cache.
        assert tx.get(name, "absent") is None
        return tx.get(name, "b").value, values_by_key(tx.scan(name)), values_by_key(tx.find(name, runs[-1]))

    rows = {"a": {"run": 1}, "b": {"run": 1}}

    assert db.transact(report, timeout_s=1e-9) == ({"run": 1}, rows, rows)
    assert len(runs) == 2


@pytest.mark.parametrize("caught", [Exception, BaseException])
def test_a_run_that_loops_on_inconsistent_reads_is_stopped_and_never_commits(db, name, caught):
    """Each row names its parent folder. During the first run, a -> b -> root becomes b -> a -> root.

    That run has read "a -> b" and then reads "b -> a", so it loops. It catches the error that stops it.
    """
    db.batch([Put(name, "a", "b"), Put(name, "b", "root")])
    moves = [[Put(name, "a", "root"), Put(name, "b", "a")]]

    def walk(tx):
        tx.put(name, "first run" if moves else "second run", 1)
        folder = "a"
        with suppress(caught):
            while folder != "root":
                folder = tx.get(name, folder).value
                if moves:
                    with as_another_client():
                        db.batch(moves.pop())
        return folder

    assert db.transact(walk) == "root"
    assert list(values_by_key(db.scan(name))) == ["a", "b", "second run"]


@covers("Transaction.update", "Transaction.increment", "Transaction.get_many", "Transaction.count")
def test_updates_and_counts_see_the_own_writes(db, name):
    db.batch([Put(name, "none", None), *(Put(name, key, {"team": team}) for team, key in enumerate("abc"))])

    def change(tx):
        assert tx.update(name, "a", lambda old: {"team": old["team"] + 2}) == {"team": 2}
        assert [tx.increment(name, "hits"), tx.increment(name, "hits", -3)] == [1, -2]
        tx.delete(name, "b")
        tx.delete(name, "absent")

        for mistake in (
            lambda: tx.increment(name, "none"),
            lambda: tx.increment(name, "hits", True),
            lambda: tx.update(name, "a", lambda old: None),
            lambda: tx.get_many(name, "abc"),
        ):
            with pytest.raises(BadInput):
                mistake()

        rows = tx.get_many(name, ["hits", "b", "c", "hits"])
        assert [row and row.value for row in rows] == [-2, None, {"team": 2}, -2]
        assert tx.count(name) == 4
        return tx.count(name, {"team": one_of([1, 2])})

    assert db.transact(change) == 2
    assert values_by_key(db.scan(name)) == {"a": {"team": 2}, "c": {"team": 2}, "hits": -2, "none": None}


@pytest.mark.parametrize(
    ("inserted_team", "counts_by_run"),
    [
        pytest.param(1, [1, 2], id="first value runs it again"),
        pytest.param(2, [1], id="value in between is no conflict"),
        pytest.param(3, [1, 2], id="last value runs it again"),
    ],
)
def test_one_of_conflicts_only_with_its_values(db, name, inserted_team, counts_by_run):
    db.put(name, "a", {"team": 3})
    seen = []

    def count(tx):
        seen.append(tx.count(name, {"team": one_of([1, 3])}))
        if len(seen) == 1:
            with as_another_client():
                db.put(name, "b", {"team": inserted_team})
        tx.put(name, "total", seen[-1])

    db.transact(count)

    assert seen == counts_by_run


def test_updates_treat_an_expiry_as_those_of_the_store_do(db, name):
    """`increment` sets an expiry only on a new row, and `update` drops it unless `keep_expiry` is set."""
    first_revision = db.batch(
        [Put(name, key, 1, expires_in=500) for key in ("counted", "kept", "dropped", "again")]
    )

    def change(tx):
        tx.delete(name, "again")
        for key in ("counted", "new", "again"):
            tx.increment(name, key, expires_in=900)
            tx.increment(name, key, expires_in=1)
        tx.update(name, "kept", str, keep_expiry=True)
        tx.update(name, "dropped", str, keep_expiry=False)

    db.transact(change)

    # Collect (lifetime in seconds, revision from which it counts) of each row that still expires.
    expiries = {}
    for row in db.scan(name):
        record = db.get(EXPIRY_TABLE, expiry_key(name, row.key))
        if record and record.revision == row.revision:
            expiries[row.key] = record.value["seconds"], record.value.get("origin", [None])[0]
    assert expiries == {
        "counted": (500, first_revision),
        "kept": (500, first_revision),
        "new": (900, None),
        "again": (900, None),
    }


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_update_of_an_expiring_row_must_say_what_becomes_of_its_expiry(db, name, in_transaction):
    """Bug: it silently made the row permanent."""

    def update(key, **options):
        if in_transaction:
            return db.transact(lambda tx: tx.update(name, key, lambda old: old + 1, **options))
        return db.update(name, key, lambda old: old + 1, **options)

    db.batch([Put(name, key, 0, expires_in=500) for key in ("session", "confirmed", "rewritten")])
    db.put(name, "rewritten", 0)

    assert update("session", keep_expiry=True) == 1
    with pytest.raises(BadInput):
        update("session")
    assert db.get(name, "session").value == 1

    # These two rows have become permanent, although their expiry records are still there.
    assert update("confirmed", keep_expiry=False) == 1
    assert update("confirmed") == 2
    assert update("rewritten") == 1


def lifetime_s(db, table, key):
    """Return the lifetime of an existing row, or None if it is permanent."""
    record = db.get(EXPIRY_TABLE, expiry_key(table, key))
    applies = record and (record.value["revision"] or record.revision) == db.get(table, key).revision
    return record.value["seconds"] if applies else None


@pytest.fixture(params=["store", "typed", "transaction", "typed in a transaction"])
def add_one(request, db, name):
    """A function of a key and options, which adds 1 to a row through one of the four `update` methods."""

    def update(target, key, options):
        if "typed" in request.param:
            return target.table(name, Tally).update(
                key, lambda old: Tally(old.n + 1 if old else 1), **options
            )
        return target.update(name, key, lambda old: {"n": old["n"] + 1 if old else 1}, **options)

    if "transaction" in request.param:
        return lambda key, **options: db.transact(lambda tx: update(tx, key, options))
    return lambda key, **options: update(db, key, options)


@dataclass
class Tally:
    n: int


def test_expires_in_alone_sets_the_expiry_of_an_update(db, name, add_one):
    db.batch([Put(name, key, {"n": 0}, expires_in=500) for key in ("sliding", "confirmed")])
    db.put(name, "permanent", {"n": 0})

    for key in ("sliding", "permanent", "new"):
        add_one(key, expires_in=900)
    add_one("confirmed", expires_in=None)

    lifetimes = {row.key: lifetime_s(db, name, row.key) for row in db.scan(name)}
    assert lifetimes == {"sliding": 900, "permanent": 900, "new": 900, "confirmed": None}


def test_an_update_that_keeps_the_expiry_creates_a_row_only_with_expires_in(db, name, add_one):
    """Bug: a cart that had just expired came back as a permanent row."""
    db.put(name, "expiring", {"n": 0}, expires_in=500)
    db.put(name, "permanent", {"n": 0})

    with pytest.raises(BadInput):
        add_one("refused", keep_expiry=True)
    for key in ("expiring", "permanent", "new"):
        add_one(key, keep_expiry=True, expires_in=900)
    add_one("new and permanent", keep_expiry=True, expires_in=None)

    lifetimes = {row.key: lifetime_s(db, name, row.key) for row in db.scan(name)}
    assert lifetimes == {"expiring": 500, "permanent": None, "new": 900, "new and permanent": None}


def test_expires_in_takes_a_timedelta(db, name):
    day = timedelta(days=1)

    db.put(name, "put", 0, expires_in=day)
    db.update(name, "update", lambda _: 0, expires_in=day)
    db.increment(name, "increment", expires_in=day)
    db.transact(lambda tx: tx.put(name, "transaction", 0, expires_in=day))
    db.batch([Put(name, "batch", 0, expires_in=day), Extend(name, "extend", db.put(name, "extend", 0), day)])
    with pytest.raises(BadInput):
        db.put(name, "past", 0, expires_in=-day)

    assert [lifetime_s(db, name, row.key) for row in db.scan(name)] == [day.total_seconds()] * 6


def test_an_update_does_not_end_the_expiry_of_an_earlier_put_in_its_transaction(db, name):
    def log_in(tx):
        tx.put(name, "session", 0, expires_in=500)
        tx.update(name, "session", lambda old: old + 1)

    with pytest.raises(BadInput):
        db.transact(log_in)

    assert db.get(name, "session") is None
