"""Differential tests: random statements give the same results as SQLite with the rows in its own tables.

neumann runs SQL through SQLite's virtual tables, and adds its own shortcuts, such as key ranges and indexes.
None of them may change a result. Each test builds the same rows twice: as a `view` of a real store, and in
`sqlite`, a plain in-memory database that serves as the reference. It then compares the results of seeded
random statements, often by `repr`, so that 5 differs from 5.0. A failure prints the statement.

The rows mix numbers and texts, so neumann refuses many statements as ambiguous. `answer` then repeats them
with a model that settles the meaning, so that their results are compared too.

Two terms of SQLite recur. A column's *affinity* decides whether 5 equals '5', and a *collation* such as
NOCASE decides which texts are equal. In the generators, a repeated choice is a more likely one.
"""

import json
import math
import random
import re
from collections import Counter
from pathlib import Path

import apsw
import msgpack
import pytest

from neumann.errors import BadInput
from neumann.format.find import Field
from neumann.format.sort_keys import KINDS, PLAIN
from neumann.format.times import time_text
from neumann.format.values import plain
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.modeled import Modeled
from neumann.storage.store.view import View
from tests.storage.query.counting import Counting
from tests.support.query_state import SECOND_NS, State, index_of, rows_of, run_with
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

FIELDS = ("a", "b", "c", "Long name")
TABLES = ("cities", "other")

# Keys and values whose comparison depends on affinity or collation, and extreme ones.
KEYS = ["A", "a", "aa", "ab", "b", "B", "5", "05", "5.0", "9e1", "z", "é", "京", "𐍈", "a/b", "a'b", "%"]
KEYS += ["Inf", "a ", "2.5"]
VALUES = [None, True, False, 0, 1, 5, -7, 2**62, 2.5, -0.5, math.inf, "", "5", "a", "A", "ab", "é", b"", b"5"]
VALUES += [5.0, "05", "5.0", " 5", "a ", "B", 90, "9e1", 2**62 + 1, float(2**62), "Inf", "030", 30]
VALUES += ["x" * 3000]

AS_STORED = {table: dict.fromkeys((*FIELDS, "value"), Modeled(PLAIN)) for table in (*TABLES, "t", "vacant")}
"""Models in which every text is meant as text."""
KEY_AND_SIZE = re.compile(r"key\)? (?:[<>]|BETWEEN)|(?:[<>]=?|BETWEEN) (?:\w+\.)?key")


def is_ambiguous(error):
    return "depends on whether" in error.message


def answer(view, sql, params=(), **options):
    """Return the result of a statement, or None if it is refused for taking a key or time for a number."""
    try:
        return run_with(view, sql, params, **options)
    except BadInput as error:
        if is_ambiguous(error):
            return run_with(view, sql, params, modeled=AS_STORED, **options)
        if "keys are text" in error.message and KEY_AND_SIZE.search(sql):
            return None
        if "holds times" in error.message and "time" in sql:
            return None
        raise


# --- single statements ----------------------------------------------------------------------------


def quoted(name: str) -> str:
    return f'"{name}"'


def random_tables(
    rng: random.Random, directory: Path, rows: int = 40, values: list = VALUES
) -> tuple[View, apsw.Connection]:
    """Fill TABLES with the same random rows in neumann and in SQLite, and return both.

    The fields are untyped in SQLite. In neumann, a field is INTEGER if a statement reads only integers in it,
    so a selective join can differ by design, as one does with seed 11 of `test_joins_and_subqueries`.
    """
    state = State()
    sqlite = apsw.Connection(":memory:")
    columns = ", ".join(f'"{field}"' for field in FIELDS)

    for table in TABLES:
        sqlite.execute(
            f"CREATE TABLE {table}(key TEXT PRIMARY KEY NOT NULL, revision INTEGER NOT NULL,"
            f" time TEXT NOT NULL, {columns}) WITHOUT ROWID"
        )

        keys = rng.sample([*KEYS, *(f"{n:03}" for n in range(rows))], rows)
        records = []
        for number, key in enumerate(keys):
            # The first row has every field, and the others lack some.
            value = {field: rng.choice(values) for field in FIELDS if number == 0 or rng.random() < 0.8}
            state.put(table, key, value)
            revision = len(state.rows)
            time = time_text(revision * SECOND_NS, 9)
            records.append((key, revision, time, *(value.get(field) for field in FIELDS)))

        # Both must scan in key order, because the order decides whether UNION keeps 5 or 5.0.
        sqlite.executemany(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?, ?, ?)", sorted(records))

    return state.view(directory, rng), sqlite


def random_literal(rng: random.Random) -> str:
    key = rng.choice([*KEYS, "", "~", "0", "030"]).replace("'", "''")
    return rng.choice([f"'{key}'"] * 6 + ["NULL", "5", "5.0", "x'61'", "-1", "1e400", "'a' || 'b'"])


def random_operand(rng: random.Random, alias: str) -> str:
    column = rng.choice(["key", "key", "key", "revision", "time", "a", "b", "c", '"long NAME"'])
    return f"{alias}.{column}" if rng.random() < 0.5 else column


def random_condition(rng: random.Random, alias: str, depth: int = 0) -> str:
    """Return a random condition on the table `alias`, with AND, OR and NOT nested up to three deep."""
    if depth < 3 and rng.random() < 0.55:
        parts = [random_condition(rng, alias, depth + 1) for _ in range(rng.randrange(1, 4))]
        joined = f" {rng.choice(['AND', 'AND', 'OR'])} ".join(f"({part})" for part in parts)
        return f"NOT ({joined})" if rng.random() < 0.15 else joined

    left = random_operand(rng, alias)
    right = random_operand(rng, alias) if rng.random() < 0.3 else random_literal(rng)
    if rng.random() < 0.2:
        left, right = right, left
    listed = ", ".join(random_literal(rng) for _ in range(rng.randrange(5)))
    comparison = rng.choice(["=", "=", "<", "<=", ">", ">=", "<>", "IS", "IS NOT"])
    return rng.choice(
        [
            *[f"{left} {comparison} {right}"] * 6,
            f"{left} IN ({listed})",
            f"{left} BETWEEN {right} AND {random_literal(rng)}",
            f"{left} IS NULL",
            f"{left} LIKE '%a%'",
            f"{left} GLOB 'a*'",
            f"{left} COLLATE NOCASE {comparison} {right}",
            f"{left} IN (SELECT a FROM other WHERE {random_operand(rng, 'other')} IS NOT NULL)",
            f"({alias}.key, {alias}.b) IN (SELECT a, b FROM other)",
        ]
    )


def random_statement(rng: random.Random) -> tuple[str, bool]:
    """Return a random statement, and whether it determines the order of its rows."""
    where = random_condition(rng, "x")
    table = rng.choice(TABLES)
    direction = rng.choice(["", "DESC", "ASC"])
    page = rng.choice(["", "LIMIT 3", "LIMIT 5 OFFSET 2"])

    match rng.randrange(8):
        case 0:
            # Aggregates.
            return f"SELECT COUNT(*), MIN(key), MAX(key), COUNT(a) FROM {table} x WHERE {where}", True
        case 1:
            return f"SELECT a, COUNT(*), SUM(revision) FROM {table} x WHERE {where} GROUP BY a", False
        case 2:
            # DISTINCT.
            column = rng.choice(["key", "b", "typeof(c)", "a, b"])
            return f"SELECT DISTINCT {column} FROM {table} x WHERE {where}", False
        case 3:
            # A join.
            on = rng.choice(["x.key = y.key", "x.key = y.a", "x.key < y.key AND y.key < 'b'", "x.b = y.b"])
            outer = rng.choice(["JOIN", "LEFT JOIN"])
            return f"SELECT x.key, y.key, y.c FROM cities x {outer} other y ON {on} WHERE x.key > '05'", False
        case 4:
            # An order that the keys do not give.
            order = rng.choice(["a", "b DESC", "key COLLATE NOCASE", "revision / 7"])
            return (
                f"SELECT key, a FROM {table} x WHERE {where} ORDER BY {order}, key {direction} {page}",
                True,
            )
        case 5:
            return f"SELECT * FROM {table} x WHERE {where}", False
        case 6:
            # A compound statement.
            return (
                f"SELECT key FROM {table} x WHERE {where} UNION SELECT a FROM other ORDER BY 1 {direction}",
                True,
            )

    # The order of the keys, which needs no sort.
    order = rng.choice(["key", "key", "key, a"])
    return f"SELECT key, c, revision FROM {table} x WHERE {where} ORDER BY {order} {direction} {page}", True


@pytest.mark.parametrize("seed", [2, *in_release("campaigns", [0, 1, *range(3, 8)])])
def test_statements(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    view, sqlite = random_tables(rng, tmp_path)

    nonempty = 0
    for _ in range(150):
        sql, is_ordered = random_statement(rng)
        ours = answer(view, sql)
        if ours is None:
            continue
        if "SELECT * " in sql:  # neumann's columns are in another order, so name them for SQLite.
            sql = sql.replace("*", ", ".join(map(quoted, ours.columns)), 1)

        actual = [repr(row) for row in ours.rows]
        expected = [repr(row) for row in sqlite.execute(sql)]
        if is_ordered:
            assert actual == expected, sql
        else:
            assert Counter(actual) == Counter(expected), sql
        nonempty += bool(expected)

    assert nonempty > 50, "too few statements returned rows"


# --- joins and subqueries -------------------------------------------------------------------------


WITH_LISTS = (
    "WITH pairs AS (SELECT CAST(a AS INTEGER), 1 FROM other),"
    " folded AS (SELECT a COLLATE NOCASE FROM other) SELECT"
)
"""The start of a statement, with the tables for those conditions that have the form `IN table`."""


def random_column(rng, alias):
    """Return a column of the table `alias`, often in a form that changes its affinity or collation."""
    column = f"{alias}.{rng.choice(['key', 'key', 'a', 'a', 'b', 'c', 'revision'])}"
    nocase = "{} COLLATE NOCASE"
    forms = [nocase, "{} collate rtrim", "+{}", "({})", "lower({})", "{} + 0", "{} || ''"]
    forms += [f"CAST({{}} AS {kind})" for kind in ("TEXT", "INTEGER", "REAL", "NUMERIC", "BLOB")]
    return rng.choice(["{}"] * 12 + [nocase] * 2 + forms).format(column)


def join_condition(rng, left_alias, right_alias):
    """Return a condition between the tables with these two aliases."""
    left_alias, right_alias = rng.sample([left_alias, right_alias], 2)
    a, b = random_column(rng, left_alias), random_column(rng, right_alias)
    c, d = random_column(rng, left_alias), random_column(rng, right_alias)
    return rng.choice(
        [
            *[f"{a} = {b}"] * 6,
            f"{a} IS {b}",
            f"{a} = {b} AND {c} = {d}",
            f"{a} = {b} AND {left_alias}.key {rng.choice(['<', '>='])} {d}",
            f"({a} = {b} OR {c} = {d})",
            f"({a}, {c}) {rng.choice(['=', 'IS', '>', '<='])} ({b}, {d})",
            f"{a} IN ({b}, {d})",
            f"{a} BETWEEN {b} AND {d}",
        ]
    )


def table_condition(rng, alias):
    """Return a condition on the table `alias`. A subquery in it calls its own table `s`."""
    a, b = random_column(rng, alias), random_column(rng, alias)
    c, d = random_column(rng, "s"), random_column(rng, "s")
    literal_1, literal_2 = random_literal(rng), random_literal(rng)
    return rng.choice(
        [
            *["1"] * 6,
            f"{a} {rng.choice(['=', '>', '<=', 'IS'])} {literal_1}",
            f"{alias}.key < {literal_1} || x'ff'",
            f"{a} {rng.choice(['', 'NOT'])} IN (SELECT {c} FROM other s)",
            f"{a} IN (SELECT {c} FROM other s UNION SELECT {d} FROM cities s)",
            f"{a} IN (SELECT v FROM (SELECT {c} AS v FROM other s))",
            f"{a} IN (VALUES ({literal_1} COLLATE NOCASE))",
            f"{a} IN ({literal_1} COLLATE NOCASE{rng.choice(['', ', ' + literal_2])})",
            f"({a} = {literal_1} COLLATE NOCASE OR {a} = {literal_2} COLLATE NOCASE)",
            f"({a}, {b}) IN (SELECT {c}, {d} FROM cities s)",
            f"({a}, 1) /* ) */ IN (SELECT {c}, 1 FROM other s){rng.choice(['', ' + 1', ' IS NULL'])}",
            f"(({a}, 1)) IN pairs",
            f"{a} IN folded",
            f"{a} LIKE 'a%'",
            f"{rng.choice(['', 'NOT'])} EXISTS"
            f" (SELECT 1 FROM other s WHERE {join_condition(rng, alias, 's')})",
            f"(SELECT COUNT(*) FROM cities s WHERE {join_condition(rng, alias, 's')}) = 1",
        ]
    )


def random_join(rng):
    """Return a random statement with joins or subqueries, which determines the order of its rows."""
    kinds = ["JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "CROSS JOIN", "RIGHT JOIN", "FULL JOIN"]
    kind = rng.choice(kinds)
    table = rng.choice(TABLES)
    direction = rng.choice(["", "DESC"])
    where = f"WHERE {table_condition(rng, 'x')}"
    page = rng.choice(["", "", "LIMIT 7", "LIMIT 9 OFFSET 3"])
    start = WITH_LISTS

    match rng.randrange(8):
        case 0:
            # A join on columns of the same name.
            shared = rng.choice(["a", "b", "a, b", "key", '"Long name"'])
            inner = f"(SELECT {shared}, revision AS r FROM other)"
            tables = rng.choice([f"NATURAL {kind} {inner}", f"{kind} {inner} USING ({shared})"])
            return f"{start} x.revision, r FROM cities x {tables} {where} ORDER BY 1, 2 {page}"
        case 1:
            # A correlated subquery as a column.
            first = (
                f"SELECT y.key FROM other y WHERE {join_condition(rng, 'x', 'y')} ORDER BY y.key {direction}"
            )
            return f"{start} x.key, ({first}) FROM {table} x {where} ORDER BY x.key {page}"
        case 2:
            # Three tables.
            tables = f"{kind} other y ON {join_condition(rng, 'x', 'y')}"
            tables += f" {rng.choice(kinds)} {table} z ON {join_condition(rng, rng.choice('xy'), 'z')}"
            return (
                f"{start} COUNT(*), SUM(x.revision * y.revision + z.revision) FROM cities x {tables} {where}"
            )
        case 3:
            # One table with two conditions.
            return (
                f"{start} x.key FROM {table} x {where} AND {table_condition(rng, 'x')} ORDER BY 1 {direction}"
            )

    # Two tables, in half of all cases.
    tables = f"cities x {kind} {table} y ON {join_condition(rng, 'x', 'y')}"
    tables += f" {where} AND {table_condition(rng, 'y')}"
    return f"{start} x.key, y.key, y.c, y.time FROM {tables} ORDER BY x.key {direction}, y.key {page}"


@pytest.mark.release("campaigns")
@pytest.mark.parametrize("seed", [*range(4), 13])
def test_joins_and_subqueries(tmp_path, seed):
    rng = random.Random(seed)
    view, sqlite = random_tables(rng, tmp_path, rows=18)

    nonempty = 0
    for _ in range(150):
        sql = random_join(rng)
        expected = list(sqlite.execute(sql))
        if ours := answer(view, sql):
            assert repr(ours.rows) == repr(expected), sql
            nonempty += bool(expected)

    assert nonempty > 50, "too few statements returned rows"


def list_condition(rng, alias, outer=None):
    """Return a condition with a short or long list of keys, which may include a column of `outer`."""
    keys = rng.sample([*KEYS, *(f"{n:03}" for n in range(18))], rng.choice([2, 12, 30, 38]))
    items = ["'{}'".format(key.replace("'", "''")) for key in keys]
    items += rng.choice([[], [], [], ["NULL"], ["5", "2.5"], ["x'61'"], [f"{outer}.a"] if outer else []])
    column = rng.choice([*[f"{alias}.key"] * 8, f"{alias}.a", f"{alias}.key COLLATE NOCASE"])
    return f"{column} IN ({', '.join(items)})"


def random_join_of_lists(rng):
    """Return a join or a correlated subquery with lists on both sides, which determines its order."""
    inner = f"{join_condition(rng, 'x', 'y')} AND {list_condition(rng, 'y', outer='x')}"
    inner += rng.choice(["", "", "", f" AND {list_condition(rng, 'y')}", " AND y.key > '010'"])
    outer = f"{list_condition(rng, 'x')} AND {rng.choice(['1', '1', table_condition(rng, 'x')])}"
    kind = rng.choice(["", "", "LEFT", "LEFT", "CROSS", "RIGHT", "FULL"])
    table = rng.choice(TABLES)
    first = f"SELECT y.key FROM {table} y WHERE {inner} ORDER BY y.key {rng.choice(['', 'DESC'])}"
    return WITH_LISTS + rng.choice(
        [
            *[f" x.key, y.key, y.c FROM cities x {kind} JOIN {table} y ON {inner} WHERE {outer}"] * 3,
            f" x.key, 1 FROM cities x WHERE {outer} AND EXISTS (SELECT 1 FROM {table} y WHERE {inner})",
            f" x.key, ({first}) FROM cities x WHERE {outer}",
        ]
    )


@pytest.mark.release("campaigns")
@pytest.mark.parametrize("seed", [0, *range(4, 9)])
def test_lists_on_both_sides_of_a_join(tmp_path, seed):
    rng = random.Random(seed)
    # A list may select only the integers of a mixed field, which by design makes the field INTEGER.
    values = [value for value in VALUES if not isinstance(value, int)]
    view, sqlite = random_tables(rng, tmp_path, rows=18, values=values)

    nonempty = 0
    for _ in range(100):
        sql = f"{random_join_of_lists(rng)} ORDER BY 1, 2"
        expected = list(sqlite.execute(sql))
        if (ours := answer(view, sql)) is not None:
            assert repr(ours.rows) == repr(expected), sql
            nonempty += bool(expected)

    assert nonempty > 30, "too few statements returned rows"


def empty_in_condition(rng):
    """Return a condition on `x` with a list, a subquery or a table that is empty, always or for some rows."""
    left = rng.choice(["x.key", "x.key", random_column(rng, "x")])
    selected = random_column(rng, "s")
    values = rng.choice(
        [
            "",
            "VALUES (1) EXCEPT VALUES (1)",
            "SELECT value FROM json_each('[]')",
            f"SELECT {selected} FROM vacant s",
            f"SELECT {selected} FROM other s WHERE s.a = 'absent'",
            f"SELECT {selected} FROM other s WHERE {join_condition(rng, 'y', 's')}",
        ]
    )
    return f"{left} {rng.choice(['IN', 'IN', 'IN', 'NOT IN'])} ({values})"


@pytest.mark.parametrize("seed", [0, 3, *in_release("campaigns", [1, 2])])
def test_empty_tables_subqueries_and_lists(tmp_path, seed):
    rng = random.Random(seed)
    view, sqlite = random_tables(rng, tmp_path, rows=12)
    sqlite.execute("CREATE TABLE vacant AS SELECT * FROM other WHERE 0")

    nonempty = 0
    for _ in range(40):
        outer, inner = rng.choices([*TABLES, "vacant"], [3, 3, 1], k=2)
        kind = rng.choice(["", "LEFT", "LEFT", "CROSS", "FULL"])
        sql = f"SELECT y.key, x.key FROM {outer} y {kind} JOIN {inner} x ON {empty_in_condition(rng)}"
        if rng.random() < 0.5:  # A subquery changes how every IN of its statement runs.
            selected = random_column(rng, "s")
            sql += f" UNION ALL SELECT key, 1 FROM cities WHERE key IN (SELECT {selected} FROM other s)"
        sql += f" ORDER BY 1 {rng.choice(['', 'DESC'])}, 2"

        expected = list(sqlite.execute(sql))
        # An empty table has no fields from which neumann could learn its columns, so a model names them.
        assert answer(view, sql, models={"vacant": FIELDS}).rows == expected, sql
        nonempty += bool(expected)

    assert nonempty > 10, "too few statements returned rows"


def test_an_empty_subquery_causes_no_scan(tmp_path):
    plain_view, _ = random_tables(random.Random(1), tmp_path, rows=500)
    view = Counting(plain_view)

    assert rows_of(view, "SELECT key FROM cities WHERE key IN (SELECT value FROM json_each('[]'))") == []
    assert view.rows < 100


@pytest.mark.parametrize(
    "values", ["SELECT n", "(SELECT n)", "VALUES (n)", "n", "n, 'b'", "'A' COLLATE NOCASE"]
)
def test_a_collation_that_reaches_in_through_an_alias(tmp_path, values):
    view, sqlite = random_tables(random.Random(3), tmp_path)
    assert rows_of(view, "SELECT key FROM cities WHERE lower(key) = 'a'") == [("A",), ("a",)], (
        "both spellings must exist"
    )

    sql = f"SELECT key, 'A' COLLATE NOCASE AS n FROM cities WHERE key IN ({values}) ORDER BY key"
    assert rows_of(view, sql) == list(sqlite.execute(sql))


# --- filters on text, which neumann applies to the packed bytes of a row --------------------------

SPELLINGS_OF_PAID = ["paid", "PAID", "Paid ", "paid  ", "unpaid", "pai"]
TEXTS = [
    *SPELLINGS_OF_PAID,
    *("", " ", "É", "é", "a", "value", "x" * 300, "a\0b", "A\0c"),
    # These look like values of other types.
    *("5", " 5 ", "5.0", "+5", "5.", ".5", "5e0", "5\0", "-7", "1", "Inf", "-Inf", "1.0e+20"),
    *("2026-01-02", "e", "-", "true", "null"),
]
NESTED = [["paid"], [1, 2], [], {}, {"a": "paid"}, {1: "é"}]
NESTED += [msgpack.Timestamp(5), msgpack.ExtType(3, b"paid")]
OTHERS = [None, True, 5, 5.0, 0.5, -7, 1e20, math.inf, -math.inf, b"paid", b"", b"\xff"]


def as_cell(value):
    """Return the value as SQL sees it: JSON text if it is nested, and otherwise unchanged."""
    is_nested = any(value is nested for nested in NESTED)
    return json.dumps(plain(value), ensure_ascii=False, separators=(",", ":")) if is_nested else value


def table_with_every_value(rng, directory):
    """Build `t` in neumann and in SQLite, with every kind of value in each field and as a whole row."""
    state = State()
    sqlite = apsw.Connection(":memory:")
    sqlite.execute("CREATE TABLE t(key TEXT NOT NULL, a, b, value)")

    values = [*TEXTS, *NESTED, *OTHERS]
    rows = [{"a": a, rng.choice("bB"): rng.choice([a, rng.choice(values)])} for a in values * 2]
    rows += [{"b": "paid"}, *(value for value in values if not isinstance(value, dict))]

    for number, row in enumerate(rows):
        key = f"{number * 37 % 1000:03}"  # scatters the rows over the range of keys
        state.put("t", key, row)
        fields = {name.lower(): row[name] for name in row} if isinstance(row, dict) else {"value": row}
        cells = [as_cell(fields.get(name)) for name in ("a", "b", "value")]
        sqlite.execute("INSERT INTO t VALUES (?, ?, ?, ?)", (key, *cells))
    return state.view(directory, rng), sqlite


def text_condition(rng, params):
    """Return a condition that compares a field with constants, and append its parameters to `params`."""

    def constant():
        value = as_cell(rng.choice(rng.choice([SPELLINGS_OF_PAID, TEXTS, TEXTS, NESTED, OTHERS])))
        if isinstance(value, str) and "\0" not in value and rng.random() < 0.5:
            return f"'{value}'"

        params.append(value)
        forms = ["CAST({} AS TEXT)", "CAST({} AS NUMERIC)", "{} COLLATE NOCASE", "{} COLLATE RTRIM"]
        return rng.choice(["{}"] * 6 + forms).format(f"?{len(params)}")

    field = rng.choice(["x.a", "x.a", "x.b", "x.value"])
    field += rng.choice(["", "", "", " COLLATE NOCASE", " COLLATE rtrim"])

    # In these forms, {f} is the field, and each {} a constant.
    forms = ["{f} = {}", "{f} = {}", "{} = {f}", "{f} IS {}", "{f} IS NOT {}", "{f} IN ({}, {})"]
    forms += ["{f} IN ({}, {}, {})", "{f} NOT IN ({}, {})", "({f} = {} OR {f} = {})", "({f}, 1) = ({}, 1)"]
    forms += ["{f} IN (SELECT {})", "{f} IN (VALUES ({}), ({}))", "({f}, 1) IN (VALUES ({}, 1), ({}, 1))"]
    forms += ["{f} = (SELECT CAST(0 AS INTEGER) WHERE 0 UNION ALL SELECT {})"]
    forms += ["{f} = (SELECT {} UNION ALL SELECT CAST(0 AS INTEGER) WHERE 0)"]  # text with numeric affinity
    form = rng.choice(forms)
    return form.format(*(constant() for _ in range(form.count("{}"))), f=field)


@pytest.mark.release("campaigns")
@pytest.mark.parametrize("seed", range(2))
def test_filters_on_text(tmp_path, seed):
    rng = random.Random(seed)
    view, sqlite = table_with_every_value(rng, tmp_path)

    nonempty = 0
    for _ in range(200):
        params = []
        where = text_condition(rng, params)
        if rng.random() < 0.3:
            where += f" {rng.choice(['AND', 'OR'])} {text_condition(rng, params)}"
        kind = rng.choice(["LEFT", "RIGHT", "CROSS", ""])
        on = rng.choice(["= y.a", "IS y.b", "IN (y.a, y.b)"])
        sql = rng.choice(
            [
                *[f"SELECT x.key FROM t x WHERE {where} ORDER BY 1"] * 4,
                f"SELECT x.key, x.b FROM t x WHERE ({where}) AND key > '3' ORDER BY key DESC LIMIT 4",
                f"SELECT y.key, x.key FROM t y {kind} JOIN t x ON {where} WHERE y.key < '02' ORDER BY 1, 2",
                f"SELECT y.key, x.key FROM t y {kind} JOIN t x ON x.a {on} AND y.key < '05' WHERE {where}"
                " ORDER BY 1, 2",
            ]
        )

        expected = list(sqlite.execute(sql, params))
        assert repr(answer(view, sql, params).rows) == repr(expected), (sql, params)
        nonempty += bool(expected)

    assert nonempty > 100, "too few statements returned rows"


@pytest.mark.parametrize("column", ["x.a", "x.key"])
def test_collations_in_the_sides_of_or(tmp_path, column):
    """SQLite must not offer such an OR to a table as an IN with one collation."""
    view, sqlite = random_tables(random.Random(3), tmp_path)
    for where in (
        "{0} = 'AB' COLLATE NOCASE OR {0} = 'Z' COLLATE NOCASE",
        "{0} COLLATE NOCASE = 'AB' OR {0} = 'z'",
        "'a  ' COLLATE RTRIM = {0} OR 'AB' COLLATE NOCASE = {0}",
        "{0} COLLATE NOCASE = y.a OR {0} = y.b",
    ):
        sql = f"SELECT y.key, x.key FROM other y LEFT JOIN cities x ON {where.format(column)} ORDER BY 1, 2"
        assert answer(view, sql).rows == list(sqlite.execute(sql)), sql


# --- aged tables, whose fields have come and gone over time ---------------------------------------

# Values for one row of a field that otherwise has only integers.
ODD_VALUES = ["2", "02", 2.0, 2.5, 2, "x", b"2", True]


def aged_tables(rng, directory, odd=None):
    """Build TABLES in neumann and in SQLite, such that a field may be missing in the first or last rows.

    The field `a` has integers. With `odd`, one row of `cities` has that value in `a`. In SQLite, a column is
    INTEGER if it holds only integers.
    """
    state = State()
    sqlite = apsw.Connection(":memory:")
    for table in TABLES:
        rows = {key: {} for key in sorted(map(str, range(20)))}
        for field in FIELDS:
            kind = int if field == "a" else rng.choice([int, int, str, "x{}".format])
            start = rng.choice([0, 3, 12])
            stop = rng.choice([20, 20, 17])
            for row in list(rows.values())[start:stop]:
                row[field] = kind(rng.randrange(12)) if rng.random() < 0.9 else None
        if odd is not None and table == "cities":
            rows[rng.choice(["0", "9", *rng.sample(list(rows), 2)])]["a"] = odd

        columns = []
        for field in FIELDS:
            has_only_integers = all(isinstance(row.get(field), int | None) for row in rows.values())
            columns.append(f"{quoted(field)} INTEGER" if has_only_integers else quoted(field))
        sqlite.execute(f"CREATE TABLE {table}(key TEXT NOT NULL, {', '.join(columns)})")
        for key, row in rows.items():
            state.put(table, key, row)
            sqlite.execute(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?)", (key, *map(row.get, FIELDS)))
    return state.view(directory, rng), sqlite


def constant(rng):
    """Return a small number as an integer, a float or a text."""
    return rng.choice(["{}", "{}", "'{}'", "'{}'", "'0{}'", "{}.0", "'x{}'"]).format(rng.randrange(12))


def random_report(rng):
    """Return a statement that reads `x.a` in every row that could match, if it names that field."""
    x = rng.choice(["x.a", "x.a", "x.b", "x.c"])
    y = rng.choice(["y.key", "y.key", "y.a", "y.b"])
    return rng.choice(
        [
            f"SELECT x.key FROM cities x WHERE {x} {rng.choice(['=', '=', '>', '<>'])} {constant(rng)}",
            f"SELECT x.key FROM cities x WHERE {x} IN ({constant(rng)}, {constant(rng)})",
            f"SELECT x.key, y.key FROM cities x {rng.choice(['', 'LEFT'])} JOIN other y ON {x} = {y}",
            f"SELECT x.key FROM cities x WHERE {x} {rng.choice(['', 'NOT'])} IN (SELECT {y} FROM other y)",
            f"SELECT sum(x.a), count(b), max(c), sum({x} = {constant(rng)}) FROM cities x",
        ]
    )


def with_numbers(rows):
    """Count the rows, with the odd text "2" as a number."""
    return Counter(tuple(2 if cell == "2" else cell for cell in row) for row in rows)


@pytest.mark.parametrize("seed", [*range(4), *in_release("campaigns", range(4, 8))])
def test_aged_tables(tmp_path, seed):
    """If an odd text or float changes how the integers of its field compare, the statement is refused."""
    rng = random.Random(seed)
    odd = [None, "2", 2.5, "x"][seed % 4]
    view, sqlite = aged_tables(rng, tmp_path, odd)

    # A second reference has `a` as INTEGER despite the odd value, as the author of a statement would expect.
    numeric = apsw.Connection(":memory:")
    for table, declaration in list(sqlite.execute("SELECT name, sql FROM sqlite_schema")):
        numeric.execute(declaration.replace('"a",', '"a" INTEGER,'))
        numeric.executemany(
            f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?)", sqlite.execute(f"SELECT * FROM {table}")
        )

    answered = 0
    for _ in range(50):
        sql = random_report(rng)
        assert Counter(answer(view, sql).rows) == Counter(sqlite.execute(sql)), sql

        try:
            rows = rows_of(view, sql)
        except BadInput:
            continue
        assert with_numbers(rows) == with_numbers(numeric.execute(sql)), sql
        answered += 1

    assert answered > 20, "too many statements were refused"


# --- indexes, which are compared with neumann's own scans -----------------------------------------


def random_lookup(rng):
    """Return a statement with equalities that an index can serve, mostly without a defined order."""

    def equality(alias):
        return f"{alias}.{rng.choice('aabc')} = {constant(rng)}"

    on = f"x.{rng.choice(['a', 'a', 'b', 'key'])} = y.{rng.choice(['key', 'key', 'a', 'c'])}"
    other_condition = rng.choice(["1", "1", "x.revision % 2", "x.key > '15!'", "x.c IS NOT NULL"])
    order_and_limit = rng.choice(["", "", "LIMIT 1", "ORDER BY x.key DESC", "ORDER BY x.c LIMIT 2"])
    chosen = rng.choice([f"y.c = {constant(rng)}", equality("y"), "y.key = '2'", "y.key IN ('2', '3')"])
    kind = rng.choice(["", "", "", "LEFT", "CROSS"])
    return rng.choice(
        [
            f"SELECT x.key FROM cities x WHERE {other_condition} AND {equality('x')} {order_and_limit}",
            f"SELECT x.key FROM cities x WHERE {equality('x')} OR {equality('x')} {order_and_limit}",
            f"SELECT x.key, y.key FROM other y {kind} JOIN cities x ON {on}"
            f" WHERE {chosen} AND {other_condition} {order_and_limit}",
            "SELECT x.key, y.key FROM cities x, other y"
            f" WHERE {on} AND {chosen} AND {other_condition} {order_and_limit}",
            "SELECT y.key FROM other y"
            f" WHERE EXISTS (SELECT 1 FROM cities x WHERE {other_condition} AND {on})",
        ]
    )


def assert_indexes_match_scans(rng, view, tables, names, statements):
    """Assert that random indexes on these fields change neither the rows of a statement nor their order."""

    def random_field(name):
        simple = Field((name,), rng.choice(["plain"] * 6 + list(KINDS)))
        return rng.choice([simple, simple.with_default(2), simple._replace(names=(name, "c"))])

    # Each table gets one index for each field, and one on two fields.
    indexed_names = [*([name] for name in names), rng.sample(names, 2)]
    built = [
        (table, index_of(view, table, *map(random_field, index_names)))
        for table in tables
        for index_names in indexed_names
    ]

    statements_with_index = 0
    for sql, params in statements:
        # Offer most of the indexes, some with limits so low that the statement falls back to a scan.
        indexes = [IndexCopy(table, entries, []) for table, entries in built if rng.random() < 0.8]
        for index in indexes:
            index.candidates_max, index.budget = rng.choice([(3, 10), (1000, 30), (1000, 10_000)])

        with_indexes = answer(view, sql, params, indexes=indexes)
        with_scans = answer(view, sql, params)
        assert repr(with_indexes) == repr(with_scans), (sql, params)
        statements_with_index += any(index.is_used for index in indexes)

    assert statements_with_index > len(statements) / 10


@pytest.mark.parametrize("seed", [*range(2), *in_release("campaigns", range(2, len(ODD_VALUES)))])
def test_indexes_on_aged_tables(tmp_path, seed):
    rng = random.Random(seed)
    view, _ = aged_tables(rng, tmp_path, ODD_VALUES[seed % len(ODD_VALUES)])
    statements = [(rng.choice([random_report, random_lookup, random_lookup])(rng), ()) for _ in range(60)]

    assert_indexes_match_scans(rng, view, TABLES, "abc", statements)


@pytest.mark.release("campaigns")
@pytest.mark.parametrize("seed", range(1))
def test_indexes_in_joins_and_subqueries(tmp_path, seed):
    rng = random.Random(seed)
    view, _ = random_tables(rng, tmp_path, rows=18)
    assert_indexes_match_scans(rng, view, TABLES, "abc", [(random_join(rng), ()) for _ in range(100)])


@pytest.mark.release("campaigns")
@pytest.mark.parametrize("seed", range(2))
def test_indexes_on_every_kind_of_value(tmp_path, seed):
    rng = random.Random(seed)
    view, _ = table_with_every_value(rng, tmp_path)
    statements = []
    for _ in range(150):
        params = []
        where = " AND ".join(text_condition(rng, params) for _ in range(rng.choice([1, 1, 2])))
        statements.append((f"SELECT x.key FROM t x WHERE {where}", params))

    assert_indexes_match_scans(rng, view, ["t"], ["a", "b", "value"], statements)
