"""Finding and counting rows by their fields."""

from functools import partial
from itertools import islice
from urllib.parse import quote

import pytest

from neumann import Put, one_of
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


@pytest.mark.integration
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
    assert keys(empty) == ""
    assert empty.cursor == cursor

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
            assert caught.value.detail["field"] == field
            assert caught.value.remedy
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


AUTHORS = ["a", "ab", "a\0", "b", 7, None]


@pytest.mark.parametrize("authors", [[], ["ab"], ["b", "a", "a", None, 7.0, "absent"]])
def test_one_of_merges_the_rows_of_its_values_page_by_page(db, name, authors):
    posts = {f"{n:02}": {"app": 1, "by": AUTHORS[n % 6], "live": n % 5 > 0, "at": n % 7} for n in range(40)}
    db.batch([Put(name, key, post) for key, post in posts.items()])
    where = {"app": 1, "by": one_of(iter(authors)), "live": True}
    matching = [key for key, post in posts.items() if post["by"] in authors and post["live"]]
    assert [row.key for row in db.find(name, where)] == matching
    assert db.count(name, where) == len(matching)
    expected = sorted(
        (key for key in matching if 1 <= posts[key]["at"] < 6), key=lambda key: posts[key]["at"]
    )
    for reverse in (False, True):
        order = {"order_by": "at", "start": 1, "stop": 6, "reverse": reverse}
        found, cursor = [], ""
        while rows := list(page := db.find(name, where, **order, limit=4, after=cursor)):
            found += rows
            cursor = page.cursor
        assert [row.key for row in found] == (expected[::-1] if reverse else expected)
        if found:
            assert list(db.find(name, where, **order, after=found[1])) == found[2:]


def test_one_of_has_limits_and_its_cursor_belongs_to_its_values(db, name):
    db.batch([Put(name, str(n), {"n": n}) for n in range(3)])
    assert db.count(name, {"n": one_of(range(1000))}) == 3
    page = db.find(name, {"n": one_of([0, 2])})
    next(page)
    assert [row.key for row in db.find(name, {"n": one_of([2, 0, 0])}, after=page.cursor)] == ["2"]
    for mistake in (
        lambda: one_of(range(1001)),
        lambda: one_of("ann"),
        lambda: db.count(name, {"n": one_of([[1]])}),
        lambda: db.count(name, {"n": one_of([one_of([1])])}),
        lambda: db.count(name, {"n": one_of([1]), "m": one_of([1])}),
        lambda: list(db.find(name, order_by="n", start=one_of([1]))),
        lambda: list(db.find(name, {"n": one_of([0, 1])}, after=page.cursor)),
    ):
        with pytest.raises(BadInput):
            mistake()
