"""`find` and `count` select rows by their fields: filters, order, cursors and `one_of`.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies.
"""

from functools import partial
from itertools import islice
from urllib.parse import quote

import pytest

from neumann import Put, one_of
from neumann.errors import BadInput
from tests.contract import covers

MORE_THAN_A_PAGE = 1100  # The client reads 1000 rows per request.
ONE_OF_VALUES_MAX = 1000

# The field "at" of each row. Ordered by it, and then by key, the rows are b, d, a, c.
AT_BY_KEY = {"a": 3, "b": 1, "c": 3, "d": 2}


def keys(rows):
    """Return the one-letter keys of the rows as one string."""
    return "".join(row.key for row in rows)


@covers("Store.find", "Store.count")
def test_find_and_count_follow_writes(db, name):
    paid = {"status": "paid"}
    db.batch([Put(name, key, {**paid, "at": at}) for key, at in AT_BY_KEY.items()])

    assert keys(db.find(name, paid)) == "abcd"
    assert keys(db.find(name, paid, order_by="at", start=2)) == "dac"
    [first] = db.find(name, paid, order_by="at", reverse=True, limit=1)
    assert first == db.get(name, "c")

    # Two rows no longer match. The deleted one still marks a position for `after`.
    db.delete(name, "c")
    db.put(name, "d", {"status": "new"})
    assert keys(db.find(name, paid, order_by="at", reverse=True, after=first)) == "ab"
    assert db.count(name, paid) == db.count(name, paid, stale=True) == 2
    assert db.count(name) == 3


@pytest.mark.integration
def test_find_continues_over_pages(db, name):
    db.batch([Put(name, f"{n:04}", {"n": n}) for n in range(MORE_THAN_A_PAGE)])

    for order_by in (None, "n"):
        for reverse in (False, True):
            rows = db.find(name, order_by=order_by, reverse=reverse)
            assert [row.value["n"] for row in rows] == sorted(range(MORE_THAN_A_PAGE), reverse=reverse)


def test_find_refuses_what_it_cannot_compare(db, name):
    for arguments in (
        {"where": "status"},  # not a map
        {"where": {1: 1}},  # a field name that is not text
        {"where": {"tags": ["a"]}},  # a list as the value
        {"where": {"n": 2**70}},  # more than 64 bits
        {"start": 1},  # a bound without `order_by`
        {"order_by": "n", "start": 1, "stop": "z"},  # bounds of different types
        {"after": "key"},  # neither a row nor a cursor
    ):
        with pytest.raises(BadInput):
            list(db.find(name, **arguments))


@pytest.mark.integration
@pytest.mark.parametrize("reverse", [False, True])
def test_one_call_returns_a_row_once_although_the_loop_moves_it_ahead(db, name, reverse):
    db.batch([Put(name, f"{n:04}", {"price": n}) for n in range(MORE_THAN_A_PAGE)])

    rows = db.find(name, order_by="price", reverse=reverse, limit=MORE_THAN_A_PAGE + 1)
    first_page = list(islice(rows, 1000))
    # Move the rows of the first page into the range that is still to be read.
    db.batch([Put(name, row.key, {"price": 50.5 if reverse else 1050.5}) for row in first_page])

    assert sorted(row.value["price"] for row in [*first_page, *rows]) == list(range(MORE_THAN_A_PAGE))


def test_a_cursor_follows_the_last_row_that_was_yielded(db, name):
    db.batch([Put(name, key, {"open": True, "at": at}) for key, at in AT_BY_KEY.items()])

    def find(source=db, **options):
        return source.find(name, {"open": True}, order_by="at", **options)

    # Read b and d. Changing a returned value does not affect the cursor, which is safe in a URL.
    rows = find(after="")
    assert rows.cursor == ""
    next(rows)
    next(rows).value.clear()
    cursor = rows.cursor
    assert quote(cursor, safe="") == cursor

    # The cursor outlasts its row, and works in a transaction and in reverse.
    db.delete(name, "d")
    assert keys(find(after=cursor)) == db.transact(lambda tx: keys(find(tx, after=cursor))) == "ac"
    assert keys(find(after=cursor, reverse=True)) == "b"

    # An empty result keeps the cursor.
    empty = find(after=cursor, stop=3)
    assert keys(empty) == ""
    assert empty.cursor == cursor

    # The cursor is refused for another table, filter or order, and so is a malformed one.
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

    # These look like a descending order, a nested field or an operator on an existing field.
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

    # These refer to nothing that the row has, so they are ordinary names that match no row.
    for field in ("-size", "address.zip", "age.years", "age__unit", "size__gt"):
        assert db.count(name, {field: 1}) == 0

    # While a row really has such a field, its name is accepted.
    db.put(name, "b", {"-age": 1})
    assert db.count(name, {"-age": 2}) == 0
    db.delete(name, "b")
    with pytest.raises(BadInput):
        db.count(name, {"-age": 2})

    # That includes a row that the transaction itself has written.
    def put_and_find(tx):
        tx.put(name, "c", {"-age": 1})
        return keys(tx.find(name, {"-age": 1}))

    assert db.transact(put_and_find) == "c"


AUTHORS = ["a", "ab", "a\0", "b", 7, None]


def read_in_pages_of_four(find):
    """Return all rows of `find`, following its cursor from page to page."""
    rows = []
    cursor = ""
    while True:
        page = find(limit=4, after=cursor)
        page_rows = list(page)
        if not page_rows:
            return rows
        rows += page_rows
        cursor = page.cursor


@pytest.mark.parametrize(
    "authors",
    [
        pytest.param([], id="no value"),
        pytest.param(["ab"], id="one value"),
        pytest.param(["b", "a", "a", None, 7.0, "absent"], id="repeated, mixed and absent values"),
    ],
)
def test_one_of_merges_the_rows_of_its_values_page_by_page(db, name, authors):
    # The periods 6, 5 and 7 are coprime, so the fields vary independently.
    posts = {f"{n:02}": {"app": 1, "by": AUTHORS[n % 6], "live": n % 5 > 0, "at": n % 7} for n in range(40)}
    db.batch([Put(name, key, post) for key, post in posts.items()])
    where = {"app": 1, "by": one_of(iter(authors)), "live": True}
    matching = [key for key, post in posts.items() if post["by"] in authors and post["live"]]

    assert [row.key for row in db.find(name, where)] == matching
    assert db.count(name, where) == len(matching)

    in_range = [key for key in matching if 1 <= posts[key]["at"] < 6]
    expected = sorted(in_range, key=lambda key: posts[key]["at"])
    for reverse in (False, True):
        order = {"order_by": "at", "start": 1, "stop": 6, "reverse": reverse}
        rows = read_in_pages_of_four(partial(db.find, name, where, **order))
        assert [row.key for row in rows] == (expected[::-1] if reverse else expected)
        if rows:
            assert list(db.find(name, where, **order, after=rows[1])) == rows[2:]


def test_one_of_has_limits_and_its_cursor_belongs_to_its_values(db, name):
    db.batch([Put(name, str(n), {"n": n}) for n in range(3)])
    assert db.count(name, {"n": one_of(range(ONE_OF_VALUES_MAX))}) == 3

    # The order and the repetition of the values do not matter to the cursor.
    page = db.find(name, {"n": one_of([0, 2])})
    next(page)
    assert [row.key for row in db.find(name, {"n": one_of([2, 0, 0])}, after=page.cursor)] == ["2"]

    for mistake in (
        lambda: one_of(range(ONE_OF_VALUES_MAX + 1)),
        lambda: one_of("ann"),
        lambda: db.count(name, {"n": one_of([[1]])}),
        lambda: db.count(name, {"n": one_of([one_of([1])])}),
        lambda: db.count(name, {"n": one_of([1]), "m": one_of([1])}),
        lambda: list(db.find(name, order_by="n", start=one_of([1]))),
        lambda: list(db.find(name, {"n": one_of([0, 1])}, after=page.cursor)),  # other values
    ):
        with pytest.raises(BadInput):
            mistake()
