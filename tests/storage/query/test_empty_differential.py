"""Random statements on empty tables without a model have SQLite's answer, or are refused with a remedy.

SQLite knows all columns of the empty tables, and neumann knows none. The tables share many names, and the
statements reuse those as aliases, so a name that neumann gives to the wrong table changes the result.
"""

import random
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

import apsw
import pytest

from neumann.errors import BadInput
from tests.storage.query.written import written_by
from tests.support.query_state import run_with
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

FIELDS = {
    "orders": ["user", "amount", "end", "Long Name"],
    "items": ["item", "amount", "x"],
    "bans": ["user", "why", "end"],
    "refunds": ["item", "amount", "why", "Long Name", "match"],
}
EMPTY = ["bans", "refunds"]
ALL_FIELDS = sorted({field for fields in FIELDS.values() for field in fields})
WAYS_OUT = ("qualify", "name the columns", "give each table its own alias")


class Source(NamedTuple):
    """An item of FROM: its text, the name that qualifies its columns, and those columns."""

    text: str
    name: str
    columns: list[str]


class Writer:
    """Writes one random statement. With `is_explicit`, it qualifies every column, and uses no `*`."""

    def __init__(self, rng, *, is_explicit):
        self.rng = rng
        self.is_explicit = is_explicit
        self.tables = dict(FIELDS)
        self.aliases = 0

    def chance(self, probability):
        return self.rng.random() < probability

    def spelled(self, name):
        name = self.rng.choice([name, name, name, name.upper()])
        forms = ['"{}"', "[{}]", "`{}`", *["{}"] * (0 if " " in name else 9)]
        return self.rng.choice(forms).format(name)

    def column(self, sources):
        source = self.rng.choice(sources)
        name = self.spelled(self.rng.choice(source.columns))
        return f"{self.spelled(source.name)}.{name}" if self.is_explicit or self.chance(0.4) else name

    def operand(self, sources, outer, aliases=()):
        if aliases and not self.is_explicit and self.chance(0.3):
            return self.spelled(self.rng.choice(aliases))
        return self.column(outer if outer and self.chance(0.35) else sources)

    def value(self, sources, outer, depth):
        a, b = self.operand(sources, outer), self.operand(sources, outer)
        if depth and self.chance(0.35):
            return f"({self.select(sources + outer, depth - 1, width=1)[0]} ORDER BY 1 LIMIT 1)"
        forms = [f"({a})", f"coalesce({a}, {b}, 7)", f"max({a}, {b})", f"{a} * {b}", f"{a} IS NOT {b}"]
        forms += [f"CASE WHEN {a} IS NULL THEN {b} ELSE true END", f"{a} NOT LIKE {b}", f"NOT {a}"]
        forms += [f"{a} IS DISTINCT FROM {b}", f"count({a}) OVER (PARTITION BY {b})", f"{a} COLLATE NOCASE"]
        return self.rng.choice([*[a] * 8, *forms])

    def aggregate(self, sources, outer):
        # SQLite would aggregate the outer rows if the argument had no column of these sources.
        own, other = self.column(sources), self.operand(sources, outer)
        forms = ["count(*)", f"sum({own})", f"max({own} + {other})", f"count(DISTINCT {own})"]
        return self.rng.choice([*forms, f"count(*) FILTER (WHERE {own} > {other})"])

    def condition(self, sources, outer, depth, aliases=()):
        a, b = self.operand(sources, outer, aliases), self.operand(sources, outer, aliases)
        if depth and self.chance(0.5):
            subquery, _ = self.select(sources + outer, depth - 1, width=1)
            return f"{self.rng.choice([f'{a} IN', f'{a} NOT IN', 'EXISTS', 'NOT EXISTS'])} ({subquery})"
        return self.rng.choice([f"{a} = {b}", f"{a} IS NULL", f"{a} > 1", f"{a} NOT BETWEEN 2 AND {b}"])

    def source(self, outer, depth):
        self.aliases += 1
        alias = f"t{self.aliases}"
        if depth and self.chance(0.2):
            subquery, columns = self.select(outer, depth - 1)
            return Source(f"({subquery}) {alias}", alias, columns)

        table = self.rng.choice([*self.tables, *list(self.tables)[len(FIELDS) :]])
        text = self.rng.choice([*[self.spelled(table)] * 8, f"'{table}'"])
        if table in FIELDS and self.chance(0.05):
            text = f"main.{text}"
        if not self.is_explicit and self.chance(0.4):
            return Source(text, table, self.tables[table])
        return Source(f"{text} {self.rng.choice(['', 'AS '])}{alias}", alias, self.tables[table])

    def joined_sources(self, outer, depth):
        """Return the text of a FROM, and its sources."""
        sources = [self.source(outer, depth)]
        text = sources[0].text
        for _ in range(self.rng.choice([0, 0, 0, 1, 1, 2])):
            right = self.source(outer, depth)
            shared = [name for name in right.columns if any(name in left.columns for left in sources)]
            sources.append(right)
            join = self.rng.choice(["JOIN", *["LEFT JOIN"] * 4, "LEFT OUTER JOIN", "RIGHT JOIN", "FULL JOIN"])
            if not self.is_explicit and self.chance(0.15):
                text += f" NATURAL {join} {right.text}"
            elif not self.is_explicit and shared and self.chance(0.3):
                text += f" {join} {right.text} USING ({self.spelled(self.rng.choice(shared))})"
            elif self.chance(0.1):
                text += f", {right.text}"
            else:
                text += f" {join} {right.text} ON {self.condition(sources, outer, 0)}"
            if self.chance(0.05):
                text = f"({text})"
        return text, sources

    def select(self, outer, depth, width=0):
        """Return a SELECT with this many columns, or with any number, and the names of those columns."""
        tables, sources = self.joined_sources(outer, depth)
        if not width and not self.is_explicit and self.chance(0.25):
            source = self.rng.choice(sources)
            star = "*" if len(sources) == 1 else f"{source.name}.*"
            return (
                f"SELECT {star} FROM {tables} WHERE {self.condition(sources, outer, depth)}",
                source.columns,
            )

        names = self.rng.sample([*ALL_FIELDS, "n"], width or self.rng.choice([1, 2]))
        is_aggregate = self.chance(0.35)
        values = [
            self.aggregate(sources, outer) if is_aggregate else self.value(sources, outer, depth)
            for _ in names
        ]
        if is_aggregate and self.chance(0.4):
            # Beside an aggregate, only an outer column has a defined value.
            values[0] = f"coalesce({values[0]}, 0) + {self.column(outer) if outer else 1}"
        items = (
            f"{value} {self.rng.choice(['', 'AS '])}{self.spelled(name)}"
            for value, name in zip(values, names, strict=True)
        )

        sql = f"SELECT {', '.join(items)} FROM {tables}"
        if self.chance(0.5):
            sql += f" WHERE {self.condition(sources, outer, depth, () if is_aggregate else names)}"
        if is_aggregate and self.chance(0.3):
            sql += f" GROUP BY {self.column(sources)}"
        own_names = [name for name in names if not any(name in source.columns for source in sources)]
        if is_aggregate and own_names and not self.is_explicit and self.chance(0.4):
            sql += f" HAVING {self.spelled(own_names[0])} IS NOT NULL"
        if self.chance(0.1):
            other, _ = self.select(outer, 0, width=len(names))
            sql += f" {self.rng.choice(['UNION', 'UNION ALL', 'EXCEPT'])} {other}"
        return sql, names

    def statement(self):
        start = ""
        if self.chance(0.25):
            body, columns = self.select([], 1)
            name = self.rng.choice(["recent", "recent", "bans"])  # It may hide a table.
            self.tables[name] = columns
            start = f"WITH {name} AS ({body}) "
        return start + self.select([], 2)[0]


def tables_in_both(rng):
    """Return a view and an SQLite database with the same rows. Only SQLite has the tables EMPTY."""
    sqlite = apsw.Connection(":memory:")
    sqlite.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
    stored = {}
    for table, fields in FIELDS.items():
        columns = ", ".join(f'"{field}" INTEGER' for field in fields)
        sqlite.execute(f"CREATE TABLE {table}(key TEXT, revision INTEGER, time TEXT, {columns})")
        stored[table] = {}
        for key in "" if table in EMPTY else "abc":
            row = stored[table][key] = {field: rng.randrange(1, 4) for field in fields}
            fixed = (key, 1, "1970-01-01T00:00:00.000000001Z")
            sqlite.execute(f"INSERT INTO {table} VALUES (?, ?, ?{', ?' * len(row)})", (*fixed, *row.values()))
    return written_by({}, **stored), sqlite


def valid_statements(rng, sqlite, count, *, is_explicit):
    """Yield statements that SQLite accepts and that name an empty table, each with SQLite's rows."""
    while count:
        sql = Writer(rng, is_explicit=is_explicit).statement()
        if not any(table in sql.lower() for table in EMPTY):
            continue
        try:
            rows = list(sqlite.execute(sql))
        except apsw.SQLError:
            continue
        count -= 1
        yield sql, rows


@pytest.mark.parametrize("seed", [0, *in_release("campaigns", range(1, 12))])
def test_a_statement_has_the_answer_of_sqlite_or_is_told_to_qualify(seed):
    rng = random.Random(seed)
    view, sqlite = tables_in_both(rng)
    statements = 250

    outcomes = Counter()
    for sql, expected in valid_statements(rng, sqlite, statements, is_explicit=False):
        try:
            rows = run_with(view, sql, opened=EMPTY).rows
        except BadInput as error:
            outcomes["refused"] += 1
            has_way_out = any(way in error.remedy for way in WAYS_OUT)
            assert has_way_out, (sql, str(error))
        else:
            outcomes["rows" if rows else "no rows"] += 1
            assert Counter(rows) == Counter(expected), sql

    # The statements are written to be ambiguous, and about a quarter is refused.
    assert outcomes["refused"] < statements / 2, "too many statements were refused"
    assert outcomes["rows"] > statements / 5, "too few statements returned rows"


@pytest.mark.release("campaigns")
@pytest.mark.parametrize("seed", range(6))
def test_a_statement_with_qualified_names_is_never_refused(seed):
    rng = random.Random(seed)
    view, sqlite = tables_in_both(rng)

    for sql, expected in valid_statements(rng, sqlite, 200, is_explicit=True):
        assert Counter(run_with(view, sql, opened=EMPTY).rows) == Counter(expected), sql


def test_a_broken_statement_raises_only_bad_input():
    """The names are resolved before SQLite has checked the syntax."""
    rng = random.Random(0)
    view, _ = tables_in_both(rng)

    answered = 0
    for _ in range(500):
        words = Writer(rng, is_explicit=False).statement().replace("(", " ( ").replace(")", " ) ").split()
        start = rng.randrange(len(words))
        del words[start : start + rng.choice([1, 2, len(words)])]
        with suppress(BadInput):
            run_with(view, " ".join(words), opened=EMPTY)
            answered += 1

    assert answered < 250, "too few statements were broken"
