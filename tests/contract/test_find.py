"""Finding and counting rows by their fields."""

import pytest

from neumann import Put
from neumann.errors import BadInput
from tests.contract import covers


def keys(rows):
    return "".join(row.key for row in rows)


@covers("Store.find", "Store.count")
def test_find_and_count_follow_writes(db, name):
    paid = {"status": "paid"}
    db.batch([Put(name, key, {**paid, "at": at}) for key, at in zip("abcd", (3, 1, 3, 2), strict=True)])
    assert keys(db.find(name, paid)) == "abcd"
    assert keys(db.find(name, paid, order_by="at", start=2)) == "dac"
    [first] = db.find(name, paid, order_by="at", reverse=True, limit=1)
    assert first == db.get(name, "c")
    db.delete(name, "c")
    db.put(name, "d", {"status": "new"})
    assert keys(db.find(name, paid, order_by="at", reverse=True, after=first)) == "ab"
    assert db.count(name, paid) == db.count(name, paid, stale=True) == 2
    assert db.count(name) == 3


def test_find_continues_over_pages(db, name):
    db.batch([Put(name, f"{n:04}", {"n": n}) for n in range(1100)])
    for order_by in (None, "n"):
        for reverse in (False, True):
            rows = db.find(name, order_by=order_by, reverse=reverse)
            assert [row.value["n"] for row in rows] == sorted(range(1100), reverse=reverse)


def test_find_refuses_what_it_cannot_compare(db, name):
    for arguments in (
        {"where": "status"},
        {"where": {1: 1}},
        {"where": {"tags": ["a"]}},
        {"where": {"n": 2**70}},
        {"start": 1},
        {"order_by": "n", "start": 1, "stop": "z"},
        {"after": "key"},
    ):
        with pytest.raises(BadInput):
            list(db.find(name, **arguments))
