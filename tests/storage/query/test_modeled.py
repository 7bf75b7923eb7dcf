"""SQL reads a row as its model does. Python's Decimal and datetime are the reference for seeded statements.

Bug: SQL compared Decimals and times as text, added money in floats, and read NULL in place of a default.
"""

import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from operator import eq, ge, gt, le, lt, ne
from uuid import UUID, uuid4

import pydantic
import pytest

from neumann.client.typed import convert, search, sql_fields
from neumann.errors import BadInput
from neumann.format.command import pack_value, row_key
from neumann.format.times import time_text
from neumann.storage.query import instants
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.modeled import parse_modeled
from neumann.storage.store.view import View
from tests.support.query_state import SECOND_NS, index_of, run_with
from tests.support.tiers import in_release

OPERATORS = {"<": lt, "<=": le, ">": gt, ">=": ge, "=": eq, "!=": ne}
SHORT = "0 0.00 -0.10 0.10 0.20 0.30 -0.30 2.5 2.50 9.5 9.50 100 100.00 1E+2 1E+3 250.00 1E-7 999999.99 -250"
LONG = [Decimal.from_float(0.1), Decimal("0." + "9" * 28), Decimal(f"100.{1:021}"), Decimal("9.4" + "9" * 20)]
NINE = datetime(2024, 1, 15, 9, tzinfo=UTC)


@dataclass
class Price:
    customer: int
    x: Decimal | None
    y: Decimal = Decimal("2.50")


@dataclass
class Visit:
    customer: int
    x: datetime | None
    y: datetime = NINE


class Table:
    """The table "t" with these stored rows, whose statements get a model, and indexes on some fields."""

    def __init__(self, model, rows, *, typed_indexes=(), plain_indexes=()):
        stored = {row_key("t", key): (pack_value(row), 1, SECOND_NS) for key, row in rows.items()}
        self._view = View(stored, (), ())
        self._described = sql_fields.describe(model)
        fields = [*plain_indexes, *(search.field_of(model, name) for name in typed_indexes)]
        self._entries = [index_of(self._view, "t", indexed) for indexed in fields]
        self.has_used_index = False

    def query(self, sql, params=()):
        indexes = [IndexCopy("t", entries, []) for entries in self._entries]
        models, modeled = {"t": list(self._described)}, parse_modeled({"t": self._described})
        result = run_with(self._view, sql, params, models=models, modeled=modeled, indexes=indexes)
        self.has_used_index |= any(index.is_used for index in indexes)
        return result


def random_table(rng, model, values, constants, is_indexed):
    """Return instances by key, and their table. The stored row of every fifth one lacks the field `y`."""
    instances, rows = {}, {}
    for number in range(60):
        key = f"k{number:02}"
        default_or_y = [] if number % 5 == 4 else [rng.choice(constants)]
        instances[key] = model(number % 6, rng.choice([*values, None]), *default_or_y)
        rows[key] = convert.dump_part(instances[key])
        if not default_or_y:
            del rows[key]["y"]
    indexed = "xy" if is_indexed else ""
    return instances, Table(model, rows, typed_indexes=indexed, plain_indexes=indexed)


def comparisons(rng, rows, constants, literal):
    """Return statements that compare and sort, each with its rows. `literal` spells a constant in SQL."""
    sign, holds = rng.choice(list(OPERATORS.items()))
    low, high = sorted(rng.choices(constants, k=2))
    test = f"{sign} {literal(low)}"
    count = rng.randint(1, 6)

    filled = {key: row for key, row in rows.items() if row.x is not None}
    values = [row.x for row in filled.values()]
    chosen = [value for value in values if holds(value, low)]
    groups = defaultdict(list)
    for row in filled.values():
        groups[row.customer].append(row.x)
    ranked = [(key, row.x) for key, row in sorted(filled.items(), key=lambda item: item[1].x, reverse=True)]
    passing = [(customer,) for customer in sorted(groups) if holds(max(groups[customer]), low)]
    by_latest = [
        (customer,) for customer in sorted(sorted(groups), key=lambda customer: max(groups[customer]))
    ]

    def keys(condition, among=filled):
        return [(key,) for key, row in among.items() if condition(row)]

    def or_y(row):
        return row.y if row.x is None else row.x

    of_customer = "FROM t WHERE customer = o.customer"
    grouped = '(SELECT customer c, MAX("x") AS m FROM t GROUP BY 1)'
    correlated = f"(SELECT DISTINCT customer c, (SELECT MAX(x) {of_customer}) m FROM t o)"
    return {
        f"key FROM t WHERE x {test}": keys(lambda row: holds(row.x, low)),
        f"key FROM t WHERE y {test}": keys(lambda row: holds(row.y, low), rows),
        f"key FROM t WHERE x = '{low}'": keys(lambda row: row.x == low),
        f"key FROM t WHERE y = {literal(high)}": keys(lambda row: row.y == high, rows),
        f"key FROM t WHERE x BETWEEN {literal(low)} AND {literal(high)}": keys(lambda r: low <= r.x <= high),
        f"key FROM t WHERE x IN ({literal(low)}, {literal(high)})": keys(lambda row: row.x in (low, high)),
        f"key FROM t WHERE x {sign} y": keys(lambda row: holds(row.x, row.y)),
        f"key FROM t WHERE COALESCE(t.x, y) {test}": keys(lambda row: holds(or_y(row), low), rows),
        f"key FROM t WHERE CASE WHEN x NOTNULL THEN x ELSE y END {test}": keys(
            lambda row: holds(or_y(row), low), rows
        ),
        f"key FROM t WHERE max(x, y) {test}": keys(lambda row: holds(max(row.x, row.y), low)),
        f"key, x FROM t WHERE x NOTNULL ORDER BY x DESC, key LIMIT {count}": ranked[:count],
        "key, x FROM (SELECT * FROM t) WHERE x NOTNULL ORDER BY 2 DESC, 1": ranked,
        "RANK() OVER (ORDER BY x) FROM t WHERE x NOTNULL ORDER BY key": [
            (1 + sum(other < value for other in values),) for value in values
        ],
        f"MAX(x) OVER (PARTITION BY customer) {test} FROM t WHERE x NOTNULL ORDER BY key": [
            (holds(max(groups[row.customer]), low),) for row in filled.values()
        ],
        f"customer FROM t GROUP BY customer HAVING MAX(x) {test} ORDER BY 1": passing,
        f"c FROM {grouped} GROUP BY 1 HAVING MIN(m) {test}": passing,
        f"DISTINCT customer FROM t o WHERE (SELECT MAX(x) {of_customer}) {test} ORDER BY 1": passing,
        "customer FROM t GROUP BY customer ORDER BY MAX(x), 1": by_latest,
        f"c FROM {correlated} ORDER BY m, c": by_latest,
        f"x, COUNT(*) FROM t WHERE x {test} GROUP BY x ORDER BY x": sorted(Counter(chosen).items()),
        "COUNT(DISTINCT x) FROM t": [(len(set(values)),)],
        f"COUNT(*) FROM t a JOIN t b ON a.x {sign} b.y WHERE a.customer = 1": [
            (sum(holds(value, row.y) for value in groups[1] for row in rows.values()),)
        ],
        f"key FROM t o WHERE x = (SELECT MIN(x) {of_customer})": keys(
            lambda r: r.x == min(groups[r.customer])
        ),
        f"x FROM t WHERE x {test} UNION SELECT y FROM t ORDER BY 1": [
            (value,) for value in sorted({*chosen, *(row.y for row in rows.values())})
        ],
    }


def arithmetic(rng, rows):
    """Return statements that compute with short decimals, each with its rows."""
    filled = [row for row in rows.values() if row.x is not None]
    values = [row.x for row in filled]
    width = rng.randint(1, 5)
    return {
        "MIN(x), MAX(x), SUM(x), TOTAL(x) FROM t": [(min(values), max(values), sum(values), sum(values))],
        "x / 4 FROM t WHERE x NOTNULL": [(value / 4,) for value in values],
        "SUM(x * customer), SUM(customer) FROM t WHERE x NOTNULL": [
            (sum(row.x * row.customer for row in filled), sum(row.customer for row in filled))
        ],
        f"SUM(x) OVER (ORDER BY key ROWS {width} PRECEDING) FROM t WHERE x NOTNULL": [
            (sum(values[max(0, end - width) : end + 1]),) for end in range(len(values))
        ],
    }


def assert_results(table, statements, parse):
    """Run each statement. `parse` reads a cell for which a Decimal or a datetime is expected."""
    for sql, expected in statements.items():
        rows = table.query(f"SELECT {sql}").rows
        assert len(rows) == len(expected), sql
        for row, expected_row in zip(rows, expected, strict=True):
            cells = zip(row, expected_row, strict=True)
            parsed = [parse(str(cell)) if isinstance(to, Decimal | datetime) else cell for cell, to in cells]
            assert tuple(parsed) == expected_row, sql


@pytest.mark.integration
@pytest.mark.parametrize("mode", ["scanned", "indexed", "long"])
@pytest.mark.parametrize("seed", [0, *in_release("campaigns", [1])])
def test_decimals(seed, mode):
    rng = random.Random(seed)
    constants = [*map(Decimal, SHORT.split())]
    constants += [Decimal(rng.randrange(-(10**5), 10**6)).scaleb(-rng.choice([0, 2, 4])) for _ in range(10)]
    values = constants + LONG * 3 if mode == "long" else constants
    rows, table = random_table(rng, Price, values, constants, is_indexed=mode != "scanned")

    for _ in range(5):
        assert_results(table, comparisons(rng, rows, constants, str), Decimal)
        if mode != "long":
            assert_results(table, arithmetic(rng, rows), Decimal)
    assert table.has_used_index == (mode != "scanned")


@pytest.mark.integration
@pytest.mark.parametrize("is_indexed", [False, True])
@pytest.mark.parametrize("seed", [0, *in_release("campaigns", [1, 2])])
def test_times(seed, is_indexed):
    rng = random.Random(seed)
    zones = [UTC, UTC, timezone(timedelta(hours=5, minutes=30)), timezone(timedelta(hours=-11))]
    moments = [NINE + timedelta(hours=hours, milliseconds=ms) for hours in (0, 1, 3, 14, 20) for ms in (0, 5)]
    times = [moment.astimezone(zone) for moment in moments for zone in zones]
    rows, table = random_table(rng, Visit, times, times, is_indexed)

    def literal(time):
        in_utc = time.astimezone(UTC).replace(tzinfo=None)
        return "'{}'".format(rng.choice([time.isoformat(), f"{in_utc.isoformat()}Z", str(in_utc)]))

    for _ in range(5):
        assert_results(table, comparisons(rng, rows, times, literal), datetime.fromisoformat)


def test_the_time_of_a_write_compares_with_the_times_of_sqlite():
    """The row was written one second after 1970."""
    table = Table(Visit, {"a": {"customer": 1}})
    sql = "SELECT time < datetime(2, 'unixepoch'), MAX(time) = '1970-01-01T01:00:01+01:00' FROM t"

    result = table.query(sql)

    assert result.rows == [(1, 1)]
    assert f"SELECT {', '.join(result.columns)} FROM t" == sql


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT key FROM t WHERE {} = t.time ORDER BY time",
        'SELECT key FROM t WHERE (key, "time", 1) = (key, {}, 1)',
        "SELECT key FROM (SELECT key, time AS written FROM t) WHERE written = {}",
        "WITH w(k, r, written, c) AS (SELECT * FROM t) SELECT k FROM w WHERE written = {}",
    ],
)
def test_the_time_of_a_write_equals_another_spelling(sql):
    table = Table(Visit, {"a": {"customer": 1}})
    assert table.query(sql.format("'1970-01-01 00:00:01'")).rows == [("a",)]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT key FROM t WHERE unmodeled < t.x",
        "WITH c(k, w) AS (SELECT key, x FROM t) SELECT k FROM c GROUP BY k HAVING MAX(w) > '2024-01-15 08'",
        "SELECT key FROM t WHERE '2024-01-15 09:00' IN (t.x, unmodeled)",
        "SELECT key FROM t WHERE '2024-01-15 07:00' NOT IN (x, y)",
        "SELECT key FROM t WHERE COALESCE(NULL, ((x))) > '2024-01-15T08:00:00Z'",
    ],
)
def test_a_time_beside_other_text_or_under_another_name(sql):
    """Bug: these times lost their collation, and were compared as text."""
    times = {"early": "2024-01-15T12:00:00+05:00", "late": "2024-01-15T09:00:00Z"}
    table = Table(Visit, {key: {"x": x, "unmodeled": "2024-01-15T08:00:00Z"} for key, x in times.items()})
    assert table.query(sql).rows == [("late",)]


def test_write_times_are_compared_without_parsing_each():
    """Bug: `WHERE time > ...` parsed each cell, which more than doubled its cost on a large table."""
    bound = "1970-01-01 01:00:50+01:00"
    instants.compare(time_text(0), bound)
    parsed = instants._in_utc.cache_info().misses

    signs = [instants.compare(time_text(second * SECOND_NS), bound) for second in (49, 50, 51)]

    assert signs == [-1, 0, 1]
    assert instants._in_utc.cache_info().misses == parsed


@pytest.mark.parametrize("column", ["x", "time"])
def test_a_time_is_not_compared_with_a_number(column):
    """Bug: every time was silently greater than a Unix timestamp."""
    table = Table(Visit, {"a": {"x": "2024-01-15T09:00:00Z"}})

    with pytest.raises(BadInput, match="unixepoch"):
        table.query(f"SELECT key FROM t WHERE {column} > ?", [2e9])
    assert table.query(f"SELECT key FROM t WHERE unixepoch({column}) < ?", [2e9]).rows == [("a",)]


def test_values_are_selected_as_they_are_stored():
    texts = ["9.50", "9.5", "1E+3", "0.00", str(Decimal(10) / 3)]
    table = Table(Price, {str(number): {"x": text} for number, text in enumerate(texts)})
    assert table.query("SELECT x, y FROM t").rows == [(text, "2.50") for text in texts]


def test_a_balanced_account_has_no_sum():
    table = Table(Price, {text: {"x": text} for text in ("0.10", "0.20", "-0.30")})
    assert table.query("SELECT SUM(x), TOTAL(x), AVG(x) FROM t").rows == [(0, 0, 0)]
    assert table.query("SELECT SUM(x), TOTAL(x), AVG(x) FROM t WHERE x > 1").rows == [(None, 0, None)]


@pytest.mark.parametrize("texts", [["free"], [f"1.{1:020}", f"1.{2:020}"], [str(2**53 + 1)]])
def test_decimals_that_floats_cannot_represent_are_refused(texts):
    with pytest.raises(BadInput, match="Decimal"):
        Table(Price, {text: {"x": text} for text in texts}).query("SELECT MAX(x) FROM t")


class Account(pydantic.BaseModel):
    status: str = "new"
    tags: list[str] = pydantic.Field(default_factory=list)
    balance: int = pydantic.Field(0, validation_alias="credit")


@pytest.mark.parametrize("indexes", ["typed_indexes", "plain_indexes", None])
def test_defaults_and_aliases(indexes):
    rows = {
        "old": {"credit": 50, "address": {"status": "moved"}},
        "empty": {},
        "null": {"status": None, "balance": None},
        "paid": {"status": "paid", "tags": ["x"], "balance": 50, "credit": 0},
    }
    table = Table(Account, rows, **({indexes: ["status", "balance"]} if indexes else {}))

    for condition, expected in (
        ("status = 'new'", ["empty", "old"]),
        ("status = 'NEW' COLLATE NOCASE", ["empty", "old"]),
        ("status IN ('paid', 'gone')", ["paid"]),
        ("status IS NULL", ["null"]),
        ("json_array_length(tags) = 0", ["empty", "null", "old"]),
        ("balance = 50", ["old", "paid"]),
        ("balance = 0", ["empty"]),
    ):
        assert [key for (key,) in table.query(f"SELECT key FROM t WHERE {condition}").rows] == expected, (
            condition
        )


@dataclass
class Item:
    sku: str


@dataclass
class PricedItem:
    sku: str
    price: Decimal


@dataclass
class Invoice:
    plain: list[Item]
    priced: list[PricedItem]


def test_only_a_nested_value_that_may_hold_a_decimal_is_ambiguous():
    items = [{"sku": "9", "price": "9"}, {"sku": "10", "price": "10"}]
    table = Table(Invoice, {"a": {"plain": items, "priced": items}})
    sql = "SELECT MAX(item.value ->> '{}') FROM t, json_each({}) AS item"

    assert table.query(sql.format("sku", "plain")).rows == [("9",)]
    with pytest.raises(BadInput, match="CAST"):
        table.query(sql.format("price", "priced"))


@dataclass
class Ticket:
    id: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize("indexed", [[], ["id"]])
def test_a_default_that_only_the_model_can_compute_is_not_taken_for_null(indexed):
    table = Table(Ticket, {"new": {"id": "x"}, "old": {}}, plain_indexes=indexed)

    with pytest.raises(BadInput, match="COALESCE"):
        table.query("SELECT key FROM t WHERE id = 'x'")
    assert table.query("SELECT COALESCE(id, '') FROM t").rows == [("x",), ("",)]
    assert table.query("SELECT id FROM t WHERE key = 'new'").rows == [("x",)]


def test_a_star_does_not_show_null_for_a_computed_default():
    """Bug: `SELECT *` showed NULL, although the model never has None there."""
    table = Table(Ticket, {"new": {"id": "x"}, "old": {}})

    with pytest.raises(BadInput, match="COALESCE"):
        table.query("SELECT * FROM t")
    assert table.query("SELECT COALESCE(id, '') FROM (SELECT * FROM t)").rows == [("x",), ("",)]
    assert table.query("SELECT count(*) FROM (SELECT * FROM t)").rows == [(2,)]


@pytest.mark.parametrize(
    "fields", [None, {"a": 5}, {"a": ["", []]}, {5: ["", [], None, False]}, {"a": ["", [], b"\xc1", False]}]
)
def test_an_invalid_description_is_refused(fields):
    with pytest.raises(BadInput):
        parse_modeled({"t": fields})
