"""Finding and counting rows by their fields."""

from functools import partial
from itertools import islice
from urllib.parse import quote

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


@pytest.mark.parametrize("reverse", [False, True])
def test_one_call_returns_a_row_once_although_the_loop_moves_it_ahead(db, name, reverse):
    db.batch([Put(name, f"{n:04}", {"price": n}) for n in range(1100)])
    rows = db.find(name, order_by="price", reverse=reverse, limit=1101)
    first = list(islice(rows, 1000))
    db.batch([Put(name, row.key, {"price": 50.5 if reverse else 1050.5}) for row in first])
    assert sorted(row.value["price"] for row in [*first, *rows]) == list(range(1100))


def test_a_cursor_follows_the_last_row_that_was_yielded(db, name):
    db.batch([Put(name, key, {"open": True, "at": at}) for key, at in zip("abcd", (3, 1, 3, 2), strict=True)])

    def find(source=db, **options):
        return source.find(name, {"open": True}, order_by="at", **options)

    rows = find(after="")
    assert rows.cursor == ""
    next(rows), next(rows).value.clear()
    cursor = rows.cursor
    assert quote(cursor, safe="") == cursor
    db.delete(name, "d")
    assert keys(find(after=cursor)) == db.transact(lambda tx: keys(find(tx, after=cursor))) == "ac"
    assert keys(find(after=cursor, reverse=True)) == "b"
    empty = find(after=cursor, stop=3)
    assert keys(empty) == "" and empty.cursor == cursor

    for table, where, order_by, after in (
        (f"{name}2", {"open": True}, "at", cursor),
        (name, {"open": False}, "at", cursor),
        (name, {"closed": True}, "at", cursor),
        (name, {"open": True}, "since", cursor),
        (name, {"open": True}, None, cursor),
        (name, {"open": True}, "at", cursor[:-2]),
        (name, {"open": True}, "at", "é"),
    ):
        with pytest.raises(BadInput):
            list(db.find(table, where, order_by=order_by, after=after))


def test_names_from_other_query_languages_are_refused_only_if_they_are_mistakes(db, name):
    db.put(name, "a", {"age": 30, "address": {"city": "Rome"}})
    for field in ("-age", "address.city", "age__gt", "-address.city", "address.city__in"):
        for call in (
            partial(db.count, name, {field: 1}),
            lambda field=field: list(db.find(name, {"age": 99}, order_by=field)),
            lambda field=field: db.transact(lambda tx: list(tx.find(name, {field: "Rome"}))),
        ):
            with pytest.raises(BadInput) as caught:
                call()
            assert caught.value.detail["field"] == field and caught.value.remedy
    for field in ("-size", "address.zip", "age.years", "age__unit", "size__gt"):
        assert db.count(name, {field: 1}) == 0

    db.put(name, "b", {"-age": 1})
    assert db.count(name, {"-age": 2}) == 0
    db.delete(name, "b")
    with pytest.raises(BadInput):
        db.count(name, {"-age": 2})

    def put_and_find(tx):
        tx.put(name, "c", {"-age": 1})
        return keys(tx.find(name, {"-age": 1}))

    assert db.transact(put_and_find) == "c"
