"""Rows a second of CPU time of an SQL filter on a text field, in process, beside sqlite3 with JSON rows."""

from __future__ import annotations

import json
import random
import sqlite3
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.harness import collector, filled
from bench.harness.measured import Measured, Round, rate_ratio, tell
from bench.harness.stage import OURS, THEIRS, Stage
from neumann.env.disk import RealDisk
from neumann.format.command import pack_value, row_key
from neumann.format.names import table_name
from neumann.format.table import Version
from neumann.query import statement
from neumann.store.cache import BlockCache
from neumann.store.memtable import sorted_runs
from neumann.store.table_reader import Table
from neumann.store.table_writer import write_runs
from neumann.store.view import View

_ROWS, _ROWS_QUICK = 200_000, 50_000
_CACHE_BYTES = 64 * 1024 * 1024
_STATES = ("new", "paid", "shipped", "delivered", "returned")
_FILTERS = {
    "fifth": ("state", "= 'paid'"),
    "two_fifths": ("state", "IN ('paid', 'new')"),
    "one_row": ("email", "= 'user77@example.com'"),
    "number": ("id", "= 77"),
}
"""Named by what they select. A number cannot be found without decoding every row."""


def measure(stage: Stage) -> Measured:
    rows = _ROWS_QUICK if stage.quick else _ROWS
    orders = [_order(number) for number in range(rows)]
    view = _ours(stage.root / "orders", orders)
    rounds: list[Round] = []
    with closing(_theirs(stage.root / "orders.sqlite", orders)) as peer, collector.as_in_a_server():
        del orders
        for number in range(1, stage.rounds + 1):
            one: dict[str, dict[str, float]] = {OURS: {}, THEIRS: {}}
            for name, (field, condition) in _FILTERS.items():
                figure, start = f"{name}_rows_per_s", f"SELECT count(*) FROM {filled.TABLE} WHERE"
                one[OURS][figure], ours = _rate(partial(_query, view), f"{start} {field} {condition}", rows)
                sql = f"{start} json_extract(value, '$.{field}') {condition}"
                one[THEIRS][figure], theirs = _rate(peer.execute, sql, rows)
                assert ours == theirs
            rounds.append(one)
            tell("sql_filter", number, stage.rounds, one)
    meaning = "rows against sqlite3, of which a fifth match"
    return Measured("sql_filter", meaning, tuple(rounds), rate_ratio("fifth_rows_per_s"), "sqlite3")


def _order(number: int) -> dict[str, Any]:
    """About 280 bytes as JSON."""
    rng = random.Random(number)
    return {
        "id": number,
        "email": f"user{number}@example.com",
        "state": rng.choice(_STATES),
        "total": rng.randrange(100_000) / 100,
        "created": 1_700_000_000 + 7 * number,
        "items": [{"sku": f"SKU-{rng.randrange(65536)}", "count": rng.randint(1, 3)} for _ in range(2)],
        "note": " ".join("".join(rng.choices("etaoinshrdlucmfw", k=rng.randint(3, 9))) for _ in range(10)),
    }


def _ours(directory: Path, orders: Sequence[dict[str, Any]]) -> View:
    """Table files as a store has them between compactions: one large file, and smaller ones above it."""
    disk, numbers, tables = RealDisk(), filled.shuffled(len(orders)), list[Table]()
    disk.make_dirs(str(directory))
    cache = BlockCache(_CACHE_BYTES)
    for low, high in pairwise(len(numbers) * percent // 100 for percent in (0, 80, 85, 90, 95, 100)):
        rows: dict[str, Version] = {
            row_key(filled.TABLE, filled.key(n)): (pack_value(orders[n]), n + 1, time.time_ns())
            for n in numbers[low:high]
        }
        ref = write_runs(disk, str(directory), sorted_runs(rows), filled.BLOCK_BYTES)
        assert ref is not None
        tables.insert(0, Table(disk, str(directory / table_name(ref.digest)), ref, cache))
    return View({}, (), tables)


def _theirs(path: Path, orders: Sequence[dict[str, Any]]) -> sqlite3.Connection:
    peer = sqlite3.connect(path)
    peer.execute(f"PRAGMA cache_size = -{_CACHE_BYTES // 1024}")
    peer.execute(f"CREATE TABLE {filled.TABLE} (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
    records = ((filled.key(number), json.dumps(orders[number])) for number in filled.shuffled(len(orders)))
    with peer:
        peer.executemany(f"INSERT INTO {filled.TABLE} VALUES (?, ?)", records)
    return peer


def _query(view: View, sql: str) -> list[Any]:
    return statement.run(view, 0, sql, (), rows_max=1, check=lambda: None).rows


def _rate(query: Callable[[str], Any], sql: str, rows: int) -> tuple[float, list[Any]]:
    begin = time.process_time()
    result = list(query(sql))
    return rows / (time.process_time() - begin), result
