"""Statements that an index can serve. As a program, it measures one release and prints the rates as JSON."""

from __future__ import annotations

import json
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import neumann.sync
from bench.harness.orders import key, order

_ORDERS_PER_USER = 5
_BATCH_ROWS = 1000
_WRITTEN_ROWS = 10
_CPU_S = 0.5
_STATEMENTS = {
    "indexed_filter_per_s": ("SELECT key, total FROM orders WHERE invoice = ?", "R-{}", 1),
    "small_join_per_s": (
        "SELECT u.name, o.total FROM users u JOIN orders o ON o.user = u.key WHERE u.key = ?",
        "{}",
        _ORDERS_PER_USER,
    ),
}
"""Each figure has a statement, the form of its parameter, and the number of rows in its result."""
_LONG = "SELECT user % 5, sum(total), max(invoice) FROM orders GROUP BY 1"
"""It holds copies of both indexes, and yet does the same work in every release."""


def _order(number: int, rows: int) -> dict[str, Any]:
    return {**order(number), "invoice": f"R-{number}", "user": number % (rows // _ORDERS_PER_USER)}


def _rates(query: Callable[[str, list[str]], Iterable[Any]], rows: int) -> dict[str, float]:
    """Statements per CPU second, each for other rows."""
    rates = {}
    for figure, (sql, form, expected) in _STATEMENTS.items():
        query(sql, [form.format(0)])  # The first statement loads SQLite.
        random, begun_s = Random(0), time.process_time()
        for done in count(1):
            assert (
                len(list(query(sql, [form.format(random.randrange(rows // _ORDERS_PER_USER))]))) == expected
            )
            if (spent_s := time.process_time() - begun_s) > _CPU_S:
                rates[figure] = done / spent_s
                break
    return rates


def sqlite_rates(path: Path, rows: int) -> dict[str, float]:
    """The same statements on ordinary columns with indexes. The first call creates the file."""
    is_new = not path.exists()
    with closing(sqlite3.connect(path)) as db:
        if is_new:
            db.executescript(
                "CREATE TABLE users (key TEXT PRIMARY KEY, name);"
                "CREATE TABLE orders (key TEXT PRIMARY KEY, invoice TEXT, user INTEGER, total, note);"
                "CREATE INDEX by_invoice ON orders (invoice); CREATE INDEX by_user ON orders (user)"
            )
            users = ((number, f"user {number}") for number in range(rows // _ORDERS_PER_USER))
            orders = ({"key": key(number), **_order(number, rows)} for number in range(rows))
            with db:
                db.executemany("INSERT INTO users VALUES (?, ?)", users)
                db.executemany("INSERT INTO orders VALUES (:key, :invoice, :user, :total, :note)", orders)
        return _rates(db.execute, rows)


def _fill(db: neumann.sync.Store, rows: int) -> None:
    for start in range(0, rows, _BATCH_ROWS):
        numbers = range(start, start + _BATCH_ROWS)
        db.batch(neumann.Put("orders", key(number), _order(number, rows)) for number in numbers)
        if start < rows // _ORDERS_PER_USER:
            db.batch(neumann.Put("users", str(number), {"name": f"user {number}"}) for number in numbers)


def _write_rate(db: neumann.sync.Store, rows: int, seconds: float) -> float:
    """Rows per second that one writer deletes and puts back, beside one long statement after another."""
    has_ended = threading.Event()

    def report() -> None:
        while not has_ended.is_set():
            db.query(_LONG)

    random, written = Random(0), 0
    with ThreadPoolExecutor() as pool:
        reporting = pool.submit(report)
        begun_s = time.perf_counter()
        try:
            while (spent_s := time.perf_counter() - begun_s) < seconds:
                numbers = random.sample(range(rows), _WRITTEN_ROWS)
                db.batch(neumann.Delete("orders", key(number)) for number in numbers)
                db.count("orders", {"user": 0})  # The index has to follow.
                db.batch(neumann.Put("orders", key(number), _order(number, rows)) for number in numbers)
                written += 2 * _WRITTEN_ROWS
        finally:
            has_ended.set()
        reporting.result()
    return written / spent_s


def _measure(path: str, rows: int, seconds: float) -> dict[str, float]:
    with neumann.sync.open(path, timeout_s=120, query_timeout_s=120) as db:
        if not db.tables():
            _fill(db, rows)
        db.snapshot()
        for field in ("invoice", "user"):
            db.count("orders", {field: None})
        rates = _rates(lambda sql, params: db.query(sql, params).rows, rows)
        return {**rates, "writes_beside_statement_per_s": _write_rate(db, rows, seconds)}


if __name__ == "__main__":
    print(json.dumps(_measure(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))))
