"""Random statements give the same results as SQLite with the same rows in its own tables."""

from __future__ import annotations

import json
import math
import random
import re
from collections import Counter
from pathlib import Path

import apsw
import msgpack
import pytest

from neumann.format.find import Field
from neumann.format.sort_keys import KINDS
from neumann.format.times import time_text
from neumann.format.values import plain
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.statement import warnings_of
from neumann.storage.store.view import View
from tests.storage.query.counting import Counting
from tests.support.query_state import SECOND_NS, State, index_of, rows_of, run_query, run_with
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

FIELDS = ("a", "b", "c", "Long name")
TABLES = ("cities", "other")
KEYS = ["A", "a", "aa", "ab", "b", "B", "5", "05", "5.0", "9e1", "z", "é", "京", "𐍈", "a/b", "a'b", "%"]
VALUES = [None, True, False, 0, 1, 5, -7, 2**62, 2.5, -0.5, math.inf, "", "5", "a", "A", "ab", "é", b"", b"5"]
VALUES += [
    5.0,
    "05",
    "5.0",
    " 5",
    "a ",
    "B",
    90,
    "9e1",
    2**62 + 1,
    float(2**62),
    "Inf",
    "030",
    30,
    "x" * 3000,
]
KEYS += ["Inf", "a ", "2.5"]
ALL = "SELECT * "


def quoted(name: str) -> str:
    return f'"{name}"'


def both(
    rng: random.Random, directory: Path, rows: int = 40, indexed: bool = True
) -> tuple[View, apsw.Connection]:
    """The same rows as tables of neumann and of SQLite.

    Before SQLite 3.55, a lookup in an index ignores the collation of `IN (SELECT ...)`. Statements that have
    one need `indexed=False` to get the right result from every version.

    The fields are untyped in SQLite. In neumann, a field is INTEGER if a statement reads only integers in it,
    so a selective join can differ by design, as one does with seed 11 of `test_joins_and_subqueries`."""
    state, peer = State(), apsw.Connection(":memory:")
    columns = ", ".join(f'"{field}"' for field in FIELDS)
    constraint, option = ("PRIMARY KEY", "WITHOUT ROWID") if indexed else ("", "")
    for table in TABLES:
        peer.execute(
            f"CREATE TABLE {table}(key TEXT {constraint} NOT NULL, revision INTEGER NOT NULL,"
            f" time TEXT NOT NULL, {columns}) {option}"
        )
        keys = rng.sample([*KEYS, *(f"{n:03}" for n in range(rows))], rows)
        records = []
        for number, key in enumerate(keys):
            value = {field: rng.choice(VALUES) for field in FIELDS if number == 0 or rng.random() < 0.8}
            state.put(table, key, value)
            revision = len(state.rows)
            time = time_text(revision * SECOND_NS, 9)
            records.append((key, revision, time, *(value.get(field) for field in FIELDS)))
        # Both must scan in key order, because the order decides whether UNION keeps 5 or 5.0.
        peer.executemany(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?, ?, ?)", sorted(records))
    return state.view(directory, rng), peer


def literal(rng: random.Random) -> str:
    key = rng.choice([*KEYS, "", "~", "0", "030"]).replace("'", "''")
    return rng.choice([f"'{key}'"] * 6 + ["NULL", "5", "5.0", "x'61'", "-1", "1e400", "'a' || 'b'"])


def operand(rng: random.Random, alias: str) -> str:
    column = rng.choice(["key", "key", "key", "revision", "time", "a", "b", "c", '"long NAME"'])
    return f"{alias}.{column}" if rng.random() < 0.5 else column


def condition(rng: random.Random, alias: str, depth: int = 0) -> str:
    if depth < 3 and rng.random() < 0.55:
        parts = [condition(rng, alias, depth + 1) for _ in range(rng.randrange(1, 4))]
        joined = f" {rng.choice(['AND', 'AND', 'OR'])} ".join(f"({part})" for part in parts)
        return f"NOT ({joined})" if rng.random() < 0.15 else joined
    left = operand(rng, alias)
    right = operand(rng, alias) if rng.random() < 0.3 else literal(rng)
    if rng.random() < 0.2:
        left, right = right, left
    some = ", ".join(literal(rng) for _ in range(rng.randrange(5)))
    comparison = rng.choice(["=", "=", "<", "<=", ">", ">=", "<>", "IS", "IS NOT"])
    return rng.choice(
        [
            *[f"{left} {comparison} {right}"] * 6,
            f"{left} IN ({some})",
            f"{left} BETWEEN {right} AND {literal(rng)}",
            f"{left} IS NULL",
            f"{left} LIKE '%a%'",
            f"{left} GLOB 'a*'",
            f"{left} COLLATE NOCASE {comparison} {right}",
            f"{left} IN (SELECT a FROM other WHERE {operand(rng, 'other')} IS NOT NULL)",
            f"({alias}.key, {alias}.b) IN (SELECT a, b FROM other)",
        ]
    )


def statement(rng: random.Random) -> tuple[str, bool]:
    """(SQL, whether it determines the order of its rows)."""
    where = condition(rng, "x")
    table = rng.choice(TABLES)
    direction = rng.choice(["", "DESC", "ASC"])
    page = rng.choice(["", "LIMIT 3", "LIMIT 5 OFFSET 2"])
    match rng.randrange(8):
        case 0:
            return f"SELECT COUNT(*), MIN(key), MAX(key), COUNT(a) FROM {table} x WHERE {where}", True
        case 1:
            return f"SELECT a, COUNT(*), SUM(revision) FROM {table} x WHERE {where} GROUP BY a", False
        case 2:
            column = rng.choice(["key", "b", "typeof(c)", "a, b"])
            return f"SELECT DISTINCT {column} FROM {table} x WHERE {where}", False
        case 3:
            on = rng.choice(["x.key = y.key", "x.key = y.a", "x.key < y.key AND y.key < 'b'", "x.b = y.b"])
            outer = rng.choice(["JOIN", "LEFT JOIN"])
            return f"SELECT x.key, y.key, y.c FROM cities x {outer} other y ON {on} WHERE x.key > '05'", False
        case 4:
            order = rng.choice(["a", "b DESC", "key COLLATE NOCASE", "revision / 7"])
            return (
                f"SELECT key, a FROM {table} x WHERE {where} ORDER BY {order}, key {direction} {page}",
                True,
            )
        case 5:
            return f"SELECT * FROM {table} x WHERE {where}", False
        case 6:
            return (
                f"SELECT key FROM {table} x WHERE {where} UNION SELECT a FROM other ORDER BY 1 {direction}",
                True,
            )
    order = rng.choice(["key", "key", "key, a"])
    return f"SELECT key, c, revision FROM {table} x WHERE {where} ORDER BY {order} {direction} {page}", True


@pytest.mark.parametrize("seed", [*range(3), *in_release("campaigns", range(3, 8))])
def test_statements(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    view, peer = both(rng, tmp_path)
    nonempty = 0
    for _ in range(150):
        sql, is_ordered = statement(rng)
        ours = run_query(view, sql)
        if ALL in sql:  # its columns are in another order
            sql = sql.replace("*", ", ".join(map(quoted, ours.columns)), 1)
        actual, expected = list(map(repr, ours.rows)), list(map(repr, peer.execute(sql)))
        assert actual == expected if is_ordered else Counter(actual) == Counter(expected), sql
        nonempty += bool(expected)
    assert nonempty > 50


def term(rng, alias):
    """A column in one of the forms that change affinity or collation."""
    column = f"{alias}.{rng.choice(['key', 'key', 'a', 'a', 'b', 'c', 'revision'])}"
    forms = ["{} COLLATE NOCASE", "{} collate rtrim", "+{}", "({})", "lower({})", "{} + 0", "{} || ''"]
    forms += [f"CAST({{}} AS {kind})" for kind in ("TEXT", "INTEGER", "REAL", "NUMERIC", "BLOB")]
    return rng.choice(["{}"] * 12 + forms[:1] * 2 + forms).format(column)


def link(rng, one, other):
    """A condition between two tables."""
    one, other = rng.sample([one, other], 2)
    a, b, c, d = term(rng, one), term(rng, other), term(rng, one), term(rng, other)
    return rng.choice(
        [
            *[f"{a} = {b}"] * 6,
            f"{a} IS {b}",
            f"{a} = {b} AND {c} = {d}",
            f"{a} = {b} AND {one}.key {rng.choice(['<', '>='])} {d}",
            f"({a} = {b} OR {c} = {d})",
            f"({a}, {c}) {rng.choice(['=', 'IS', '>', '<='])} ({b}, {d})",
            f"{a} IN ({b}, {d})",
            f"{a} BETWEEN {b} AND {d}",
        ]
    )


def restriction(rng, alias):
    """A condition on one table."""
    a, b, c, d = term(rng, alias), term(rng, alias), term(rng, "s"), term(rng, "s")
    one, two = literal(rng), literal(rng)
    return rng.choice(
        [
            *["1"] * 6,
            f"{a} {rng.choice(['=', '>', '<=', 'IS'])} {one}",
            f"{alias}.key < {one} || x'ff'",
            f"{a} {rng.choice(['', 'NOT'])} IN (SELECT {c} FROM other s)",
            f"{a} IN (SELECT {c} FROM other s UNION SELECT {d} FROM cities s)",
            f"{a} IN (SELECT v FROM (SELECT {c} AS v FROM other s))",
            f"{a} IN (VALUES ({one} COLLATE NOCASE))",
            f"{a} IN ({one} COLLATE NOCASE{rng.choice(['', ', ' + two])})",
            f"({a} = {one} COLLATE NOCASE OR {a} = {two} COLLATE NOCASE)",
            f"({a}, {b}) IN (SELECT {c}, {d} FROM cities s)",
            f"({a}, 1) /* ) */ IN (SELECT {c}, 1 FROM other s){rng.choice(['', ' + 1', ' IS NULL'])}",
            f"(({a}, 1)) IN pairs",
            f"{a} IN folded",
            f"{a} LIKE 'a%'",
            f"{rng.choice(['', 'NOT'])} EXISTS (SELECT 1 FROM other s WHERE {link(rng, alias, 's')})",
            f"(SELECT COUNT(*) FROM cities s WHERE {link(rng, alias, 's')}) = 1",
        ]
    )


def join(rng):
    """A statement that determines the order of its rows."""
    kinds = ["JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "CROSS JOIN", "RIGHT JOIN", "FULL JOIN"]
    kind, table, direction = rng.choice(kinds), rng.choice(TABLES), rng.choice(["", "DESC"])
    where = f"WHERE {restriction(rng, 'x')}"
    page = rng.choice(["", "", "LIMIT 7", "LIMIT 9 OFFSET 3"])
    start = "WITH pairs AS (SELECT CAST(a AS INTEGER), 1 FROM other),"
    start += " folded AS (SELECT a COLLATE NOCASE FROM other) SELECT"
    match rng.randrange(8):
        case 0:
            shared = rng.choice(["a", "b", "a, b", "key", '"Long name"'])
            inner = f"(SELECT {shared}, revision AS r FROM other)"
            tables = rng.choice([f"NATURAL {kind} {inner}", f"{kind} {inner} USING ({shared})"])
            return f"{start} x.revision, r FROM cities x {tables} {where} ORDER BY 1, 2 {page}"
        case 1:
            first = f"SELECT y.key FROM other y WHERE {link(rng, 'x', 'y')} ORDER BY y.key {direction}"
            return f"{start} x.key, ({first}) FROM {table} x {where} ORDER BY x.key {page}"
        case 2:
            tables = f"{kind} other y ON {link(rng, 'x', 'y')}"
            tables += f" {rng.choice(kinds)} {table} z ON {link(rng, rng.choice('xy'), 'z')}"
            return (
                f"{start} COUNT(*), SUM(x.revision * y.revision + z.revision) FROM cities x {tables} {where}"
            )
        case 3:
            return f"{start} x.key FROM {table} x {where} AND {restriction(rng, 'x')} ORDER BY 1 {direction}"
    tables = f"cities x {kind} {table} y ON {link(rng, 'x', 'y')} {where} AND {restriction(rng, 'y')}"
    return f"{start} x.key, y.key, y.c, y.time FROM {tables} ORDER BY x.key {direction}, y.key {page}"


@pytest.mark.parametrize("seed", [0, *in_release("campaigns", range(1, 4)), 13])
def test_joins_and_subqueries(tmp_path, seed):
    rng = random.Random(seed)
    view, peer = both(rng, tmp_path, rows=18, indexed=False)
    nonempty = 0
    for _ in range(150):
        sql = join(rng)
        expected = list(peer.execute(sql))
        assert repr(run_query(view, sql).rows) == repr(expected), sql
        nonempty += bool(expected)
    assert nonempty > 50


def emptiness(rng):
    """A condition on `x` with a list, a subquery or a table that is empty, always or for some rows."""
    left, selected = rng.choice(["x.key", "x.key", term(rng, "x")]), term(rng, "s")
    values = rng.choice(
        [
            "",
            "VALUES (1) EXCEPT VALUES (1)",
            "SELECT value FROM json_each('[]')",
            f"SELECT {selected} FROM vacant s",
            f"SELECT {selected} FROM other s WHERE s.a = 'absent'",
            f"SELECT {selected} FROM other s WHERE {link(rng, 'y', 's')}",
        ]
    )
    return f"{left} {rng.choice(['IN', 'IN', 'IN', 'NOT IN'])} ({values})"


@pytest.mark.parametrize("seed", range(4))
def test_empty_tables_subqueries_and_lists(tmp_path, seed):
    rng = random.Random(seed)
    view, peer = both(rng, tmp_path, rows=12, indexed=False)
    peer.execute("CREATE TABLE vacant AS SELECT * FROM other WHERE 0")
    nonempty = 0
    for _ in range(40):
        outer, inner = rng.choices([*TABLES, "vacant"], [3, 3, 1], k=2)
        kind = rng.choice(["", "LEFT", "LEFT", "CROSS", "FULL"])
        sql = f"SELECT y.key, x.key FROM {outer} y {kind} JOIN {inner} x ON {emptiness(rng)}"
        if rng.random() < 0.5:  # An empty IN changes how the other ones of its statement run.
            sql += f" UNION ALL SELECT key, 1 FROM cities WHERE key IN (SELECT {term(rng, 's')} FROM other s)"
        sql += f" ORDER BY 1 {rng.choice(['', 'DESC'])}, 2"
        expected = list(peer.execute(sql))
        assert run_with(view, sql, models={"vacant": FIELDS}).rows == expected, sql
        nonempty += bool(expected)
    assert nonempty > 10


def test_an_empty_subquery_causes_no_scan(tmp_path):
    view = Counting(both(random.Random(1), tmp_path, rows=500)[0])
    assert rows_of(view, "SELECT key FROM cities WHERE key IN (SELECT value FROM json_each('[]'))") == []
    assert view.rows < 100


@pytest.mark.parametrize(
    "values", ["SELECT n", "(SELECT n)", "VALUES (n)", "n", "n, 'b'", "'A' COLLATE NOCASE"]
)
def test_a_collation_that_reaches_in_through_an_alias(tmp_path, values):
    view, peer = both(random.Random(3), tmp_path, indexed=False)
    assert rows_of(view, "SELECT key FROM cities WHERE lower(key) = 'a'") == [("A",), ("a",)]
    sql = f"SELECT key, 'A' COLLATE NOCASE AS n FROM cities WHERE key IN ({values}) ORDER BY key"
    assert rows_of(view, sql) == list(peer.execute(sql))


TEXTS = ["paid", "PAID", "Paid ", "paid  ", "unpaid", "pai", "", " ", "É", "é", "a", "value", "x" * 300]
TEXTS += [
    "a\0b",
    "A\0c",
    "5",
    " 5 ",
    "5.0",
    "+5",
    "5.",
    ".5",
    "5e0",
    "5\0",
    "-7",
    "1",
    "Inf",
    "-Inf",
    "1.0e+20",
]
TEXTS += ["2026-01-02", "e", "-", "true", "null"]
NESTED = [
    ["paid"],
    [1, 2],
    [],
    {},
    {"a": "paid"},
    {1: "é"},
    msgpack.Timestamp(5),
    msgpack.ExtType(3, b"paid"),
]
OTHERS = [None, True, 5, 5.0, 0.5, -7, 1e20, math.inf, -math.inf, b"paid", b"", b"\xff"]


def as_cell(value):
    is_nested = any(value is one for one in NESTED)
    return json.dumps(plain(value), ensure_ascii=False, separators=(",", ":")) if is_nested else value


def searched_tables(rng, directory):
    """Every kind of value in each field and as a whole row, in neumann and in SQLite."""
    state, peer = State(), apsw.Connection(":memory:")
    peer.execute("CREATE TABLE t(key TEXT NOT NULL, a, b, value)")
    values = [*TEXTS, *NESTED, *OTHERS]
    rows = [{"a": a, rng.choice("bB"): rng.choice([a, rng.choice(values)])} for a in values * 2]
    rows += [{"b": "paid"}, *(value for value in values if not isinstance(value, dict))]
    for number, row in enumerate(rows):
        key = f"{number * 37 % 1000:03}"
        state.put("t", key, row)
        fields = {name.lower(): row[name] for name in row} if isinstance(row, dict) else {"value": row}
        cells = [as_cell(fields.get(name)) for name in ("a", "b", "value")]
        peer.execute("INSERT INTO t VALUES (?, ?, ?, ?)", (key, *cells))
    return state.view(directory, rng), peer


def search(rng, params):
    """A condition that compares a field with constants. Appends its parameters."""

    def constant():
        value = as_cell(rng.choice(rng.choice([TEXTS[:6], TEXTS, TEXTS, NESTED, OTHERS])))
        if isinstance(value, str) and "\0" not in value and rng.random() < 0.5:
            return f"'{value}'"
        params.append(value)
        forms = ["CAST({} AS TEXT)", "CAST({} AS NUMERIC)", "{} COLLATE NOCASE", "{} COLLATE RTRIM"]
        return rng.choice(["{}"] * 6 + forms).format(f"?{len(params)}")

    field = rng.choice(["x.a", "x.a", "x.b", "x.value"])
    field += rng.choice(["", "", "", " COLLATE NOCASE", " COLLATE rtrim"])
    forms = ["{f} = {}", "{f} = {}", "{} = {f}", "{f} IS {}", "{f} IS NOT {}", "{f} IN ({}, {})"]
    forms += ["{f} IN ({}, {}, {})", "{f} NOT IN ({}, {})", "({f} = {} OR {f} = {})", "({f}, 1) = ({}, 1)"]
    forms += ["{f} IN (SELECT {})", "{f} IN (VALUES ({}), ({}))", "({f}, 1) IN (VALUES ({}, 1), ({}, 1))"]
    forms += ["{f} = (SELECT CAST(0 AS INTEGER) WHERE 0 UNION ALL SELECT {})"]
    forms += ["{f} = (SELECT {} UNION ALL SELECT CAST(0 AS INTEGER) WHERE 0)"]  # text with numeric affinity
    form = rng.choice(forms)
    return form.format(*(constant() for _ in range(form.count("{}"))), f=field)


@pytest.mark.parametrize("seed", [0, *in_release("campaigns", [1])])
def test_filters_on_text(tmp_path, seed):
    rng = random.Random(seed)
    view, peer = searched_tables(rng, tmp_path)
    nonempty = 0
    for _ in range(200):
        params = []
        where = search(rng, params)
        if rng.random() < 0.3:
            where += f" {rng.choice(['AND', 'OR'])} {search(rng, params)}"
        kind, on = (
            rng.choice(["LEFT", "RIGHT", "CROSS", ""]),
            rng.choice(["= y.a", "IS y.b", "IN (y.a, y.b)"]),
        )
        sql = rng.choice(
            [
                *[f"SELECT x.key FROM t x WHERE {where} ORDER BY 1"] * 4,
                f"SELECT x.key, x.b FROM t x WHERE ({where}) AND key > '3' ORDER BY key DESC LIMIT 4",
                f"SELECT y.key, x.key FROM t y {kind} JOIN t x ON {where} WHERE y.key < '02' ORDER BY 1, 2",
                f"SELECT y.key, x.key FROM t y {kind} JOIN t x ON x.a {on} AND y.key < '05' WHERE {where}"
                " ORDER BY 1, 2",
            ]
        )
        expected = list(peer.execute(sql, params))
        assert repr(rows_of(view, sql, params)) == repr(expected), (sql, params)
        nonempty += bool(expected)
    assert nonempty > 100


@pytest.mark.parametrize("column", ["x.a", "x.key"])
def test_collations_in_the_sides_of_or(tmp_path, column):
    """Older versions of SQLite turn such an OR into an IN with one collation."""
    view, peer = both(random.Random(3), tmp_path, indexed=False)
    for where in (
        "{0} = 'AB' COLLATE NOCASE OR {0} = 'Z' COLLATE NOCASE",
        "{0} COLLATE NOCASE = 'AB' OR {0} = 'z'",
        "'a  ' COLLATE RTRIM = {0} OR 'AB' COLLATE NOCASE = {0}",
        "{0} COLLATE NOCASE = y.a OR {0} = y.b",
    ):
        sql = f"SELECT y.key, x.key FROM other y LEFT JOIN cities x ON {where.format(column)} ORDER BY 1, 2"
        assert rows_of(view, sql) == list(peer.execute(sql)), sql


ODD_VALUES = ["2", "02", 2.0, 2.5, 2, "x", b"2", True]


def aged_tables(rng, directory, odd=None):
    """Older rows lack some fields. With `odd`, one row of `cities` has that value in `a`.

    In SQLite, a column is INTEGER if it holds only integers."""
    state, peer = State(), apsw.Connection(":memory:")
    for table in TABLES:
        rows = {key: {} for key in sorted(map(str, range(20)))}
        for field in FIELDS:
            kind = int if field == "a" else rng.choice([int, int, str, "x{}".format])
            for row in list(rows.values())[rng.choice([0, 3, 12]) : rng.choice([20, 20, 17])]:
                row[field] = kind(rng.randrange(12)) if rng.random() < 0.9 else None
        if odd is not None and table == "cities":
            rows[rng.choice(["0", "9", *rng.sample(list(rows), 2)])]["a"] = odd
        columns = [
            quoted(field) + " INTEGER" * all(isinstance(row.get(field), int | None) for row in rows.values())
            for field in FIELDS
        ]
        peer.execute(f"CREATE TABLE {table}(key TEXT NOT NULL, {', '.join(columns)})")
        for key, row in rows.items():
            state.put(table, key, row)
            peer.execute(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?)", (key, *map(row.get, FIELDS)))
    return state.view(directory, rng), peer


def constant(rng):
    return rng.choice(["{}", "{}", "'{}'", "'{}'", "'0{}'", "{}.0", "'x{}'"]).format(rng.randrange(12))


def report(rng):
    """A statement that reads `x.a` in every row that could match, if it names that field."""
    x, y = rng.choice(["x.a", "x.a", "x.b", "x.c"]), rng.choice(["y.key", "y.key", "y.a", "y.b"])
    return rng.choice(
        [
            f"SELECT x.key FROM cities x WHERE {x} {rng.choice(['=', '=', '>', '<>'])} {constant(rng)}",
            f"SELECT x.key FROM cities x WHERE {x} IN ({constant(rng)}, {constant(rng)})",
            f"SELECT x.key, y.key FROM cities x {rng.choice(['', 'LEFT'])} JOIN other y ON {x} = {y}",
            f"SELECT x.key FROM cities x WHERE {x} {rng.choice(['', 'NOT'])} IN (SELECT {y} FROM other y)",
            f"SELECT sum(x.a), count(b), max(c), sum({x} = {constant(rng)}) FROM cities x",
        ]
    )


def compares_text_with_number(peer, sql):
    """For a statement of `report`."""
    compared = re.search(r"x\.(\w) (?:[=<>]+ |IN \((?:'\w+', )?)\d", sql)
    return bool(compared) and ("text",) in list(peer.execute(f"SELECT typeof({compared[1]}) FROM cities"))


@pytest.mark.parametrize("seed", range(8))
def test_aged_tables(tmp_path, seed):
    """If an odd text or float changes how the integers of its field compare, there is a warning."""
    rng, odd = random.Random(seed), [None, "2", 2.5, "x"][seed % 4]
    view, peer = aged_tables(rng, tmp_path, odd)
    numeric = apsw.Connection(":memory:")
    for table, declaration in list(peer.execute("SELECT name, sql FROM sqlite_schema")):
        numeric.execute(declaration.replace('"a",', '"a" INTEGER,'))
        numeric.executemany(
            f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?)", peer.execute(f"SELECT * FROM {table}")
        )
    for _ in range(50):
        sql = report(rng)
        result = run_query(view, sql)
        assert Counter(result.rows) == Counter(peer.execute(sql)), sql
        if odd is None or "x.a" not in sql:
            assert len(warnings_of(result)) == compares_text_with_number(peer, sql), sql
        elif Counter(result.rows) != Counter(numeric.execute(sql)):
            assert warnings_of(result), sql


def filtered(rng):
    """Equalities among other conditions, mostly in no defined order."""

    def equality(alias):
        return f"{alias}.{rng.choice('aabc')} = {constant(rng)}"

    on = f"x.{rng.choice(['a', 'a', 'b', 'key'])} = y.{rng.choice(['key', 'key', 'a', 'c'])}"
    more = rng.choice(["1", "1", "x.revision % 2", "x.key > '15'", "x.c IS NOT NULL"])
    end = rng.choice(["", "", "LIMIT 1", "ORDER BY x.key DESC", "ORDER BY x.c LIMIT 2"])
    chosen = rng.choice([f"y.c = {constant(rng)}", equality("y"), "y.key = '2'", "y.key IN ('2', '3')"])
    kind = rng.choice(["", "", "", "LEFT", "CROSS"])
    return rng.choice(
        [
            f"SELECT x.key FROM cities x WHERE {more} AND {equality('x')} {end}",
            f"SELECT x.key FROM cities x WHERE {equality('x')} OR {equality('x')} {end}",
            f"SELECT x.key, y.key FROM other y {kind} JOIN cities x ON {on} WHERE {chosen} AND {more} {end}",
            f"SELECT x.key, y.key FROM cities x, other y WHERE {on} AND {chosen} AND {more} {end}",
            f"SELECT y.key FROM other y WHERE EXISTS (SELECT 1 FROM cities x WHERE {more} AND {on})",
        ]
    )


def compare_with_scans(rng, view, tables, names, statements):
    """Indexes of any kind change neither the rows nor their order."""

    def field(name):
        plain = Field((name,), rng.choice(["plain"] * 6 + list(KINDS)))
        return rng.choice([plain, plain.with_default(2), plain._replace(names=(name, "c"))])

    indexed = [*([name] for name in names), rng.sample(names, 2)]
    built = [(table, index_of(view, table, *map(field, some))) for table in tables for some in indexed]
    used = 0
    for sql, params in statements:
        indexes = [IndexCopy(table, entries, []) for table, entries in built if rng.random() < 0.8]
        for index in indexes:
            index.candidates_max, index.budget = rng.choice([(3, 10), (1000, 30), (1000, 10_000)])
        assert repr(run_with(view, sql, params, indexes=indexes)) == repr(run_with(view, sql, params)), (
            sql,
            params,
        )
        used += any(index.is_used for index in indexes)
    assert used > len(statements) / 10


@pytest.mark.parametrize("seed", range(len(ODD_VALUES)))
def test_indexes_on_aged_tables(tmp_path, seed):
    rng = random.Random(seed)
    view, _ = aged_tables(rng, tmp_path, ODD_VALUES[seed % len(ODD_VALUES)])
    statements = [(rng.choice([report, filtered, filtered])(rng), ()) for _ in range(60)]
    compare_with_scans(rng, view, TABLES, "abc", statements)


@pytest.mark.parametrize("seed", range(1))
def test_indexes_in_joins_and_subqueries(tmp_path, seed):
    rng = random.Random(seed)
    view, _ = both(rng, tmp_path, rows=18)
    compare_with_scans(rng, view, TABLES, "abc", [(join(rng), ()) for _ in range(100)])


@pytest.mark.parametrize("seed", range(2))
def test_indexes_on_every_kind_of_value(tmp_path, seed):
    rng = random.Random(seed)
    view, _ = searched_tables(rng, tmp_path)
    statements = []
    for _ in range(150):
        params = []
        where = " AND ".join(search(rng, params) for _ in range(rng.choice([1, 1, 2])))
        statements.append((f"SELECT x.key FROM t x WHERE {where}", params))
    compare_with_scans(rng, view, ["t"], ["a", "b", "value"], statements)
