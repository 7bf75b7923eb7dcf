"""`put_many`, `update_all`, `delete_all` and `drop_table` handle any number of rows, in batches.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies. tests/client/test_bulk.py has the rarer cases, and
tests/client/test_sweeps_simulated.py has concurrent writers.
"""

from dataclasses import dataclass, replace
from decimal import Decimal

import pytest

from neumann import one_of
from neumann.errors import BadInput
from tests.contract import covers

ROWS = 1100  # more than one batch
HOUR_S = 3600


@dataclass
class Order:
    total: Decimal
    status: str = "new"


def values_of(db, table):
    return {row.key: row.value for row in db.scan(table)}


@covers("Store.put_many")
def test_put_many_takes_a_mapping_or_pairs(db, name):
    expected = {f"{n:04}": n for n in range(ROWS)}
    before = db.index()

    assert db.put_many(name, (pair for pair in expected.items())) == ROWS
    assert db.put_many(name, {"0000": "mapping"}) == 1
    assert db.put_many(name, [["0001", "first"], ("0001", "last")]) == 2
    assert db.put_many(name, []) == 0

    assert values_of(db, name) == expected | {"0000": "mapping", "0001": "last"}
    assert db.index() - before < ROWS / 10


@covers("Table.put_many")
@pytest.mark.parametrize(
    "bad_row",
    [
        pytest.param(("c", "no order"), id="refused by the model"),
        pytest.param(("", Order(Decimal(3))), id="refused by the node"),
        pytest.param({"id": "c", "total": 3}, id="a dict that would unpack"),
    ],
)
def test_put_many_stores_exactly_the_rows_before_a_bad_one(db, name, bad_row):
    orders = db.table(name, Order)
    rows = [("a", Order(Decimal(1))), ("b", Order(Decimal(2))), bad_row, ("d", Order(Decimal(4)))]

    with pytest.raises(BadInput) as raised:
        orders.put_many(rows)

    assert raised.value.detail["written"] == 2
    assert [(row.key, row.value) for row in orders.scan()] == rows[:2]


@covers("Store.update_all")
def test_update_all_writes_only_the_rows_that_change(db, name):
    db.put_many(name, {f"{n:04}": {"n": n} for n in range(ROWS)})
    unchanged = db.get(name, "0001")
    totals = []

    def negate_even(value):
        if value["n"] % 2 == 0:
            value["n"] = -1 - value["n"]  # in place
        return value

    assert db.update_all(name, negate_even, progress=totals.append) == ROWS // 2

    assert [row.value["n"] for row in db.scan(name)] == [n if n % 2 else -1 - n for n in range(ROWS)]
    assert db.get(name, "0001") == unchanged
    assert len(totals) > 1
    assert totals[-1] == ROWS // 2


@pytest.mark.parametrize(
    ("selection", "selected"),
    [
        ({"where": {"n": 1}}, ["a", "b", "b1", "c"]),
        ({"prefix": "b"}, ["b", "b1", "b2"]),
        ({"after": "b1"}, ["b2", "c"]),
        ({"where": {"n": 1}, "prefix": "b"}, ["b", "b1"]),
        ({"where": {"n": one_of([1, 2])}, "prefix": "b", "after": "b"}, ["b1", "b2"]),
        ({"where": {"n": 1}, "prefix": "b", "after": "bz"}, []),
        ({"where": {"n": 1}, "prefix": "a", "after": "b"}, []),
        ({"where": {"n": one_of([])}}, []),
    ],
)
def test_update_all_changes_only_the_selected_rows(db, name, selection, selected):
    db.put_many(name, {"a": {"n": 1}, "b": {"n": 1}, "b1": {"n": 1}, "b2": {"n": 2}, "c": {"n": 1}})

    assert db.update_all(name, lambda value: "changed", **selection) == len(selected)

    assert [row.key for row in db.scan(name) if row.value == "changed"] == selected


@covers("Table.update_all")
def test_a_typed_update_all_keeps_the_expiry_and_unknown_fields(db, name):
    db.put(name, "expiring", {"total": "1", "note": "fragile"}, expires_in=HOUR_S)
    db.put(name, "paid", {"total": "2", "status": "paid"})
    db.put(name, "permanent", {"total": "3"})
    orders = db.table(name, Order)

    assert (
        orders.update_all(lambda order: replace(order, total=order.total * 2), where={"status": "new"}) == 2
    )

    assert values_of(db, name) == {
        "expiring": {"total": "2", "status": "new", "note": "fragile"},
        "paid": {"total": "2", "status": "paid"},
        "permanent": {"total": "6", "status": "new"},
    }
    assert 0 < db.expires_in(name, "expiring") <= HOUR_S
    assert db.expires_in(name, "permanent") is None


@covers("Table.delete_all")
def test_delete_all_takes_a_condition(db, name):
    db.put_many(name, {"a": {"total": "1"}, "b": {"total": "1.0"}, "c": {"total": "2"}, "d": {"total": "3"}})
    orders = db.table(name, Order)

    assert orders.delete_all(where={"total": Decimal(1)}) == 2
    assert db.delete_all(name, where={"total": "2"}) == 1
    assert list(values_of(db, name)) == ["d"]
    assert orders.delete_all() == 1


@pytest.mark.parametrize("selection", [{"where": {}}, {"where": None}, {"where": ""}, {"prefix": ""}])
def test_an_empty_selection_is_refused(db, name, selection):
    db.put(name, "a", 1)

    with pytest.raises(BadInput):
        db.delete_all(name, **selection)
    with pytest.raises(BadInput):
        db.update_all(name, lambda value: 2, **selection)

    assert values_of(db, name) == {"a": 1}


@covers("Store.drop_table")
def test_a_dropped_table_loses_its_rows_and_its_types(db):
    @dataclass
    class Package:
        total: str

    orders = db.table("dropped", Order)
    orders.put_many({"a": Order(Decimal(1))})
    record = db.get("neumann_models", "dropped").value

    assert db.drop_table("dropped") == 1
    assert db.drop_table("dropped") == 0
    with pytest.raises(BadInput):
        db.query("SELECT count(*) FROM dropped")

    # The same model is recorded again.
    orders.put("a", Order(Decimal(1)))
    assert db.get("neumann_models", "dropped").value == record

    # Another model replaces it. As Decimals, the two totals would be equal.
    db.drop_table("dropped")
    db.table("dropped", Package).put_many({"a": Package("3.1"), "b": Package("3.10")})
    assert db.query("SELECT key FROM dropped WHERE total = '3.1'").rows == [("a",)]


@pytest.mark.parametrize("table", ["locks", "neumann_expiry", "neumann_jobs_mail"])
def test_an_internal_table_cannot_be_dropped(db, table):
    with pytest.raises(BadInput):
        db.drop_table(table)


@covers("Store.expires_in", "Table.expires_in")
def test_expires_in_gives_the_time_that_a_row_has_left(db, name):
    table = db.table(name)
    table.put_many({"a": 1, "b": 2, "c": 3}, expires_in=HOUR_S)
    table.put("b", "permanent")
    table.delete("c")

    assert HOUR_S / 2 < table.expires_in("a") <= HOUR_S
    assert table.expires_in("b") is None
    assert db.expires_in(name, "c") == 0
    assert db.expires_in(name, "never written") == 0
