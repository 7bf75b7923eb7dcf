"""A join on the key and `NOT EXISTS` with `db.query`, beside sqlite3, in CPU time.

Both sides have 50,000 orders, five for each user, and sqlite3 holds them as JSON. A tenth of the users are
missing, and a tenth of the orders have a refund under the same key. neumann's rows are in table files. Each
statement reads all orders, and looks up one key for each.

neumann runs in the benchmark's process. sqlite3 reads the fields with `json_extract`.

Figures:
    STATEMENT_rows_per_s  the orders that a side handles in a CPU second
    STATEMENT_ratio       neumann's rate over sqlite3's, so above 1 neumann is faster
"""

import json
import re
import sqlite3
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from itertools import islice
from typing import Any, NamedTuple

import neumann.sync
from bench.harness.measured import Measured, Round, print_round
from bench.harness.orders import key, order
from bench.harness.stage import OURS, THEIRS, Stage

_ORDERS = 50_000
_ORDERS_QUICK = 2000
_ORDERS_PER_USER = 5
_COUNTRIES = 20
_BATCH_ROWS = 1000
_CACHE_BYTES = 64 * 1024 * 1024
_FIELD = re.compile(r"\b(\w)\.(?!key\b)(\w+)")
"""A table's alias and one of its fields, such as `o.total`."""

_Tables = Mapping[str, Mapping[str, Any]]
"""The values by table and key."""


class _Statement(NamedTuple):
    """A statement for neumann, and its `text` in the report."""

    text: str
    sql: str


_STATEMENTS = {
    "join": _Statement(
        "a join on the key",
        "SELECT u.country, count(*), max(o.total) FROM orders o JOIN users u ON u.key = o.user "
        "GROUP BY 1 ORDER BY 1",
    ),
    "not_exists": _Statement(
        "NOT EXISTS for the key in a field",
        "SELECT count(*) FROM orders o WHERE NOT EXISTS (SELECT 1 FROM users u WHERE u.key = o.user)",
    ),
    "not_exists_keys": _Statement(
        "NOT EXISTS for the same key, which needs no value",
        "SELECT count(*) FROM orders o WHERE NOT EXISTS (SELECT 1 FROM refunds r WHERE r.key = o.key)",
    ),
}


def measure(stage: Stage) -> Measured:
    """Fill both stores once, and run each statement on both sides in each round. Their results must agree.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    orders = _ORDERS_QUICK if stage.quick else _ORDERS
    rounds: list[Round] = []
    with (
        neumann.sync.open(stage.root / "joined", timeout_s=120, query_timeout_s=120) as db,
        closing(sqlite3.connect(stage.root / "joined.sqlite")) as peer,
    ):
        _fill(db, peer, _tables(orders))
        db.query("SELECT 1")  # The first statement loads SQLite.

        for number in range(1, stage.rounds + 1):
            sides: dict[str, dict[str, float]] = {OURS: {}, THEIRS: {}}
            for name, statement in _STATEMENTS.items():
                our_s, our_result = _timed(lambda sql: db.query(sql).rows, statement.sql)
                sqlite_s, sqlite_result = _timed(peer.execute, _with_json_extract(statement.sql))
                assert our_result == sqlite_result

                sides[OURS][f"{name}_rows_per_s"] = orders / our_s
                sides[THEIRS][f"{name}_rows_per_s"] = orders / sqlite_s
                sides[OURS][f"{name}_ratio"] = sqlite_s / our_s
            rounds.append(sides)
            print_round("sql_join", number, stage.rounds, sides)

    meanings = {f"{name}_ratio": f"against sqlite3, {text}" for name, (text, _) in _STATEMENTS.items()}
    return Measured.of_ratios("sql_join", meanings, rounds, "sqlite3")


def _tables(orders: int) -> _Tables:
    users = orders // _ORDERS_PER_USER
    return {
        "orders": {key(n): {**order(n), "user": f"user:{n % users}"} for n in range(orders)},
        "users": {
            f"user:{n}": {"name": f"user {n}", "country": f"country {n % _COUNTRIES}"}
            for n in range(users)
            if n % 10
        },
        "refunds": {key(n): {"reason": "damaged"} for n in range(0, orders, 10)},
    }


def _fill(db: neumann.sync.Store, peer: sqlite3.Connection, tables: _Tables) -> None:
    """Write the tables to both sides, and flush neumann's rows to table files."""
    peer.execute(f"PRAGMA cache_size = -{_CACHE_BYTES // 1024}")
    for table, rows in tables.items():
        puts = (neumann.Put(table, *row) for row in rows.items())
        while batch := list(islice(puts, _BATCH_ROWS)):
            db.batch(batch)

        peer.execute(f"CREATE TABLE {table} (key TEXT PRIMARY KEY, value TEXT)")
        records = ((row_key, json.dumps(value, separators=(",", ":"))) for row_key, value in rows.items())
        with peer:
            peer.executemany(f"INSERT INTO {table} VALUES (?, ?)", records)
    db.snapshot()


def _with_json_extract(sql: str) -> str:
    """Rewrite a statement for sqlite3, in which a field is a part of the column `value`."""
    return _FIELD.sub(r"json_extract(\1.value, '$.\2')", sql)


def _timed(query: Callable[[str], Iterable[Any]], sql: str) -> tuple[float, list[Any]]:
    """Run a statement, and return its CPU seconds and its rows."""
    begun_s = time.process_time()
    rows = list(query(sql))
    return time.process_time() - begun_s, rows
