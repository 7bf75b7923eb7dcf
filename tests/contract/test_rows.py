"""Reading and writing rows: get, put, batch, scan, update, increment, and the checks of their arguments.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies. `variant` says which kind of store and API `db` is.
"""

import enum
from concurrent.futures import ThreadPoolExecutor
from itertools import islice, product

import pytest

from neumann import Check, Delete, Put
from neumann.errors import BadInput, ConditionFailed, TooLarge
from tests.contract import covers
from tests.support.polling import wait_until

MIB = 2**20


@covers("Store.get", "Store.put", "Store.delete")
def test_rows(db):
    revision = db.put("rows", "berlin", {"population": 3_426_354}, if_absent=True)

    row = db.get("rows", "berlin")
    assert row is not None
    assert (row.key, row.value, row.revision) == ("berlin", {"population": 3_426_354}, revision)

    with pytest.raises(ConditionFailed):
        db.put("rows", "berlin", 1, if_absent=True)

    assert db.delete("rows", "berlin", if_revision=revision) > revision
    assert db.get("rows", "berlin", stale=True) is None


@covers("Store.get_many")
def test_get_many_keeps_the_order_of_its_keys(db):
    even_numbers = range(0, 600, 2)
    db.batch([Put("many", str(n), n) for n in even_numbers])
    requested = [*range(600), 4]  # Every second key is absent, and one is repeated.

    rows = db.get_many("many", (str(n) for n in requested))

    assert [row and row.value for row in rows] == [n if n in even_numbers else None for n in requested]
    assert db.get_many("many", []) == []
    with pytest.raises(BadInput):
        db.get_many("many", "12")  # A string is not a list of keys.


@covers("Store.batch")
def test_a_batch_is_all_or_nothing(db):
    db.batch([Put("batch", "a", 1), Put("batch", "b", 2), Check("batch", "c", if_absent=True)])

    with pytest.raises(ConditionFailed):
        db.batch([Delete("batch", "a"), Check("batch", "c", if_revision=1)])
    assert [row.key for row in db.scan("batch")] == ["a", "b"]


@pytest.mark.integration
@pytest.mark.parametrize("mib", [5, 20, 40])
def test_what_is_above_the_limit_is_refused_at_once(db, variant, mib):
    """A value is limited to at most 4 MiB, a batch to 8 MiB, and a request to 32 MiB.

    Bug: a client sent 40 MiB again and again, and its other calls waited meanwhile.
    """
    large = b"x" * (mib * MIB)

    with pytest.raises(TooLarge):
        db.put("large", "a", large)
    with pytest.raises(TooLarge):
        db.batch([Put("large", f"{n}", large[:MIB]) for n in range(mib + 4)])
    if mib == 40 and variant.kind != "in-process":
        with pytest.raises(TooLarge):
            db.query("SELECT ?", (large,))
    assert db.get("large", "a") is None


@pytest.mark.integration
@covers("Store.scan")
def test_a_scan_is_an_iterator_over_many_pages(db):
    for first in range(0, 2500, 500):
        db.batch([Put("scan", f"{n:04}", n) for n in range(first, first + 500)])

    assert [row.value for row in db.scan("scan")] == list(range(2500))
    assert [row.value for row in db.scan("scan", reverse=True, limit=2)] == [2499, 2498]
    assert [row.value for row in db.scan("scan", prefix="00", start="0098")] == [98, 99]

    # A scan that is abandoned does not disturb the next call.
    abandoned = db.scan("scan")
    assert [row.value for row in islice(abandoned, 3)] == [0, 1, 2]
    del abandoned
    assert db.get("scan", "0000") is not None


def test_a_scan_with_a_limit_continues_after_a_page_that_is_full_of_bytes(db):
    """A page ends after a few megabytes, so it may have fewer rows than were asked for."""
    for n in range(12):
        db.put("large", f"{n:02}", f"{n:02}" + "x" * 1_000_000)

    values = [row.value for row in db.scan("large", limit=11)]
    assert [value[:2] for value in values] == [f"{n:02}" for n in range(11)]


def test_every_bound_of_a_scan_counts(db):
    keys = ["a", "b", "ba", "bb", "bba", "bc", "c"]
    db.batch([Put("bounds", key, key) for key in keys])

    for start, stop, prefix in product(("", "ba", "bb", "c"), ("", "b", "bb", "bc"), ("", "a", "b", "bb")):
        expected = [k for k in keys if k >= start and (not stop or k < stop) and k.startswith(prefix)]
        bounds = {"start": start, "stop": stop, "prefix": prefix}
        assert [row.key for row in db.scan("bounds", **bounds)] == expected, bounds
        assert [row.key for row in db.scan("bounds", **bounds, reverse=True)] == expected[::-1], bounds


@pytest.mark.parametrize("reverse", [False, True])
def test_paging_visits_each_row_once(db, reverse):
    # The keys are as close to each other, and as long, as possible.
    keys = ["a", "b", "b\x01", "b\x01\x01", "b" * 1024, "c", "d"]
    db.batch([Put("pages", key, 0) for key in keys])

    for bounds, expected in [
        ({}, keys),
        ({"prefix": "b"}, keys[1:5]),
        ({"start": "b", "stop": "d"}, keys[1:6]),
    ]:
        seen = [""]
        while page := list(db.scan("pages", after=seen[-1], limit=1, reverse=reverse, **bounds)):
            seen.append(page[0].key)
        assert seen[1:] == sorted(expected, reverse=reverse)

    # An `after` outside the bounds yields the whole range if it is before it, and else nothing.
    outside = db.scan("pages", start="c", stop="d", after="z" if reverse else "a", reverse=reverse)
    assert [row.key for row in outside] == ["c"]
    assert not list(db.scan("pages", start="c", stop="d", after="a" if reverse else "z", reverse=reverse))


def test_a_condition_that_fails_is_named(db):
    revision = db.put("c", "a", 1)

    with pytest.raises(ConditionFailed, match="c/a, if_absent: "):
        db.put("c", "a", 2, if_absent=True)

    with pytest.raises(ConditionFailed, match="c/a, if_revision 1: "):
        db.delete("c", "a", if_revision=1)

    batch = [
        Check("c", "a", if_revision=revision),
        Put("c", "b", 1, if_absent=True),
        Delete("c", "x", if_revision=7),
    ]
    with pytest.raises(ConditionFailed, match="c/x, if_revision 7: ") as failed:
        db.batch(batch)
    assert failed.value.detail == {"table": "c", "key": "x"}


@covers("Store.update")
def test_an_update_makes_the_new_value_of_the_old_one(db, variant):
    assert db.update("updated", "n", lambda old: [old]) == [None]
    assert db.update("updated", "n", lambda old: [old]) == [[None]]
    row = db.get("updated", "n")
    assert row is not None
    assert row.value == [[None]]

    # A function that raises, or that returns None, leaves the row as it is.
    with pytest.raises(ZeroDivisionError):
        db.update("updated", "n", lambda old: 1 / 0)

    with pytest.raises(BadInput, match="updated/n") as refused:
        db.update("updated", "n", lambda old: old.append(1))
    assert refused.value.remedy
    assert db.get("updated", "n") == row
    if variant.api == "sync":  # The function of an async update cannot call the store.
        with pytest.raises(BadInput):
            db.update("updated", "n", lambda old: db.update("updated", "n", str))
    assert db.get("updated", "n") == row


@covers("Store.increment")
def test_a_counter(db):
    assert db.increment("counters", "a") == 1
    assert db.increment("counters", "a", -5) == -4

    for not_an_integer in ("1", 1.0, True, None):
        db.put("counters", "other", not_an_integer)
        with pytest.raises(BadInput):
            db.increment("counters", "other")

    for invalid_arguments in ({"by": 1.5}, {"by": True}, {"by": None}, {"expires_in": 0}):
        with pytest.raises(BadInput):
            db.increment("counters", "a", **invalid_arguments)
    assert db.get("counters", "a").value == -4


@covers("Store.delete_all")
def test_all_rows_are_deleted_in_batches(db):
    rows_per_prefix = 1100  # more than one batch
    db.batch([Put("emptied", f"{prefix}/{n:04}", n) for prefix in "ab" for n in range(rows_per_prefix)])
    db.put("emptied behind it", "k", 1)  # This table sorts right after the other, and must stay.
    progress = list[int]()

    assert db.delete_all("emptied", prefix="a/", progress=progress.append) == rows_per_prefix
    assert progress[-1] == rows_per_prefix
    assert len(progress) == 2
    assert progress[0] < rows_per_prefix
    assert next(db.scan("emptied")).key == "b/0000"

    assert db.delete_all("emptied") == rows_per_prefix
    assert db.delete_all("emptied") == 0
    assert "emptied" not in db.tables()
    assert db.get("emptied behind it", "k") is not None


@covers("Store.tables")
def test_tables(db):
    db.put("named", "a", 1)
    assert "named" in db.tables(stale=True)


@covers("Store.query")
def test_a_query(db):
    db.put("queried", "a", {"n": 41})
    assert db.query("SELECT n + ? FROM queried", (1,)).rows == [(42,)]


def test_a_table_without_a_model_exists_for_sql_once_it_is_opened(db, name):
    """Bug: a statement failed once the last row of one of its tables was deleted."""
    sql = f'SELECT count(why) FROM "{name}"'
    db.put(name, "ann", {"why": "spam"})
    db.delete_all(name)

    with pytest.raises(BadInput, match=r"db\.table"):
        db.query(sql)
    db.table(name)
    assert db.query(sql).rows == [(0,)]

    db.drop_table(name)
    with pytest.raises(BadInput):
        db.query(sql)


def test_the_values_of_a_template_are_parameters(db):
    key = "' OR 1 --"
    db.put("templated", key, {"n": 41})
    db.put("templated", "other", {"n": 0})

    assert db.query(t"SELECT n + {1} FROM templated WHERE key = {key}").rows == [(42,)]
    assert db.query(t"SELECT n FROM templated WHERE key IN {[key, 7]}").rows == [(41,)]


class Table(str, enum.Enum):  # noqa: UP042 - this kind formats as "Table.T"
    T = "t"


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param(lambda db: db.get("t", None), id="get: key is None"),
        pytest.param(lambda db: db.get("t", 1, stale=True), id="get: key is a number"),
        pytest.param(lambda db: db.get(b"t", "k"), id="get: table is bytes"),
        pytest.param(lambda db: db.get("t", "\ud800"), id="get: key is a lone surrogate"),
        pytest.param(lambda db: db.put("t", None, 1), id="put: key is None"),
        pytest.param(lambda db: db.put("t", 1, 1, expires_in=1), id="put: key is a number"),
        pytest.param(lambda db: db.delete("t", None), id="delete: key is None"),
        pytest.param(lambda db: db.update("t", None, str), id="update: key is None"),
        pytest.param(lambda db: db.batch(None), id="batch: None"),
        pytest.param(lambda db: db.batch(Put("t", "k", 1)), id="batch: one operation without a list"),
        pytest.param(lambda db: db.batch([("t", "k", 1)]), id="batch: plain tuple"),
        pytest.param(lambda db: list(db.scan("t", prefix=None)), id="scan: prefix is None"),
        pytest.param(lambda db: list(db.scan("t", start=1)), id="scan: start is a number"),
        pytest.param(lambda db: list(db.scan("t", limit="1")), id="scan: limit is text"),
        pytest.param(lambda db: db.delete_all("t", prefix=None), id="delete_all: prefix is None"),
        pytest.param(lambda db: db.delete_all("t", prefix=""), id="delete_all: prefix is empty"),
        pytest.param(lambda db: db.query(None), id="query: None"),
        pytest.param(lambda db: db.query("SELECT ?", "a"), id="query: parameters are text"),
        pytest.param(lambda db: db.query("SELECT ?", [object()]), id="query: parameter of another type"),
        pytest.param(lambda db: db.query(t"SELECT '{1}'"), id="query: placeholder in quotes"),
        pytest.param(lambda db: db.query(t"SELECT {1}", [2]), id="query: template with parameters"),
        pytest.param(lambda db: db.query("SELECT 1", rows_max="1"), id="query: rows_max is text"),
        pytest.param(lambda db: db.restore_point(None), id="restore_point: None"),
    ],
)
def test_every_store_rejects_the_same_arguments(db, mistake):
    revision = db.put("t", "None", 1)  # A store that converted None to text would hit this row.

    with pytest.raises(BadInput):
        mistake(db)
    assert [row.revision for row in db.scan("t")] == [revision]


def test_every_store_accepts_the_same_arguments(db):
    """A generator serves as a list, a string enum as text, and 0 and 1 as booleans."""
    db.batch(Put("generated", key, 1) for key in "t")
    assert db.get("generated", Table.T, stale=0).value == 1
    assert [row.key for row in db.scan("generated", prefix=Table.T, reverse=1)] == ["t"]
    assert "generated" in db.tables(stale=1)
    assert db.query("SELECT ?", iter([2])).rows == [(2,)]


def test_a_row_expires(db, name):
    db.put(name, "long", 1, expires_in=3600)
    db.put(name, "short", 1, expires_in=0.01)

    wait_until(lambda: db.get(name, "short") is None, "the row has expired")
    assert db.get(name, "long").value == 1


def test_concurrent_puts_are_all_written(db, name):
    with ThreadPoolExecutor(4) as pool:
        revisions = list(pool.map(lambda number: db.put(name, f"{number:02}", number), range(80)))
    assert [row.revision for row in db.scan(name)] == revisions


def test_concurrent_updates_of_one_row_queue_instead_of_conflicting(db, name):
    calls = []

    def count(old):
        calls.append(old)
        return (old or 0) + 1

    with ThreadPoolExecutor(16) as pool:
        assert sorted(pool.map(lambda _: db.update(name, "n", count), range(40))) == list(range(1, 41))
    assert len(calls) == 40
