"""`find` and `count` on a typed table compare values by the types of its model, and apply its defaults.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID, uuid4

import pytest

from neumann.errors import BadInput
from tests.contract import covers
from tests.contract.models import NOON, Plan


@dataclass
class Order:
    at: datetime = NOON
    total: Decimal = Decimal(0)
    plan: Plan = Plan.FREE
    id: UUID = field(default_factory=uuid4)
    tags: list[str] = field(default_factory=list)


@covers("Table.find", "Table.count")
def test_fields_compare_by_the_types_of_the_model(db, name):
    orders = db.table(name, Order)
    noon_in_another_zone = NOON.astimezone(timezone(timedelta(hours=5)))
    first = Order(noon_in_another_zone, Decimal("10.0"), Plan.PAID)
    orders.put("a", first)
    orders.put("b", Order(NOON + timedelta(hours=1), Decimal(9), Plan.PAID))
    db.put(name, "c", {})  # This row has only the defaults.

    assert [row.value for row in orders.find({"total": 10})] == [first]
    assert [row.key for row in orders.find({"plan": Plan.PAID}, order_by="at", reverse=True)] == ["b", "a"]
    assert [row.key for row in orders.find(order_by="total", start=0, stop=Decimal(10))] == ["c", "b"]
    assert [row.key for row in orders.find(order_by="total", after=orders.get("b"))] == ["a"]
    assert orders.count() == 3
    assert orders.count({"at": NOON}) == 2
    assert orders.count({"plan": "free"}) == 1


def test_paging_follows_the_stored_rows_where_a_factory_fills_the_field(db, name):
    """Each read generates a new `id` for these rows, which must not affect where the next page starts."""
    orders = db.table(name, Order)
    for key in "abc":
        db.put(name, key, {})

    [first] = orders.find(order_by="id", limit=1)
    assert [row.key for row in orders.find(order_by="id", after=first)] == ["b", "c"]


def test_what_cannot_be_compared_is_refused(db, name):
    orders = db.table(name, Order)
    for where in ({"unknown": 1}, {"tags": "a"}, {"at": "soon"}, {"plan": "gold"}, {"id": object()}, ["at"]):
        with pytest.raises(BadInput):
            orders.count(where)
    for arguments in ({"order_by": "unknown"}, {"order_by": "tags"}, {"after": "a"}, {"start": NOON}):
        with pytest.raises(BadInput):
            list(orders.find(**arguments))


@pytest.mark.parametrize("is_stored_naive", [False, True])
def test_a_bound_is_refused_if_all_datetimes_are_of_the_other_sort(db, name, is_stored_naive):
    """A naive datetime cannot be compared with one that has a time zone."""
    naive = NOON.replace(tzinfo=None)
    stored, other_sort = (naive, NOON) if is_stored_naive else (NOON, naive)

    orders = db.table(name, Order)
    assert list(orders.find(order_by="at", stop=other_sort)) == []

    orders.put("a", Order(stored))
    for bound in ("start", "stop"):
        with pytest.raises(BadInput):
            list(orders.find({"plan": Plan.FREE}, order_by="at", **{bound: other_sort}))

    # Once the table has both sorts, the rows that `where` selects decide.
    orders.put("b", Order(other_sort, plan=Plan.PAID))
    assert [row.key for row in orders.find({"plan": Plan.PAID}, order_by="at", start=other_sort)] == ["b"]
    with pytest.raises(BadInput):
        list(orders.find({"plan": Plan.FREE}, order_by="at", start=other_sort))


def test_a_typed_cursor_compares_by_the_type_of_the_field(db, name):
    orders = db.table(name, Order)
    for key, total in {"a": "10", "b": "9.5", "c": "9"}.items():
        orders.put(key, Order(total=Decimal(total)))

    page = orders.find(order_by="total", limit=1)
    assert [row.key for row in page] == ["c"]
    assert [row.key for row in orders.find(order_by="total", after=page.cursor)] == ["b", "a"]

    # The untyped table would order the totals as text, so it refuses this cursor.
    with pytest.raises(BadInput):
        list(db.find(name, order_by="total", after=page.cursor))
