"""Filters and a small join of `db.query`, with and without indexes, beside sqlite3; `SELECT *` by key."""

from __future__ import annotations

import json
import sqlite3
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import neumann.sync
from bench.harness import filled, indexed_sql, select_star
from bench.harness.baseline import install, run_module
from bench.harness.measured import Measured, Round, rate_ratio, tell
from bench.harness.orders import order
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.releases import ROOT

_ROWS, _ROWS_QUICK = 200_000, 50_000
_BATCH_ROWS = 1000
_CACHE_BYTES = 64 * 1024 * 1024
_FILTERS = {
    "fifth": ("state", "= 'paid'"),
    "two_fifths": ("state", "IN ('paid', 'new')"),
    "one_row": ("email", f"= '{order(77)['email']}'"),
    "number": ("id", "= 77"),
}
"""Named by what they select. A number cannot be found without decoding every row."""
_RATIOS = (
    ("indexed_filter_over_baseline", "rate of a filter with an index over that of the earlier release"),
    ("small_join_over_baseline", "rate of a small join with an index over that of the earlier release"),
    (
        "writes_beside_statement_over_baseline",
        "rate of writes during a long statement over that of the earlier release",
    ),
    ("indexed_filter_over_sqlite", "rate of that filter over that of sqlite3 with an index"),
    ("small_join_over_sqlite", "rate of that join over that of sqlite3 with an index"),
    ("star_over_named", "CPU time of a repeated SELECT * by key over that with named columns"),
)


def measure(stage: Stage) -> Measured:
    rows = _ROWS_QUICK if stage.quick else _ROWS
    orders = [order(number) for number in range(rows)]
    rounds: list[Round] = []
    with (
        neumann.sync.open(stage.root / "orders", timeout_s=120, query_timeout_s=120) as db,
        closing(_theirs(stage.root / "orders.sqlite", orders)) as peer,
    ):
        _fill(db, orders)
        del orders
        for number in range(1, stage.rounds + 1):
            one = _with_indexes(stage, rows)
            one[OURS] |= _select_star(stage)
            for name, (field, condition) in _FILTERS.items():
                figure, start = f"{name}_rows_per_s", f"SELECT count(*) FROM {filled.TABLE} WHERE"
                one[OURS][figure], ours = _rate(
                    lambda sql: db.query(sql).rows, f"{start} {field} {condition}", rows
                )
                sql = f"{start} json_extract(value, '$.{field}') {condition}"
                one[THEIRS][figure], theirs = _rate(peer.execute, sql, rows)
                assert ours == theirs
            rounds.append(one)
            tell("sql_filter", number, stage.rounds, one)
    meaning = "rows against sqlite3, of which a fifth match"
    return Measured("sql_filter", meaning, tuple(rounds), rate_ratio("fifth_rows_per_s"), "sqlite3", _RATIOS)


def _with_indexes(stage: Stage, rows: int) -> dict[str, dict[str, float]]:
    def rates_of(name: str, release: Path) -> dict[str, float]:
        return run_module(release, indexed_sql.__name__, stage.root / f"indexed-{name}", rows, stage.seconds)

    def add_peer(side: str, name: str, rates: dict[str, float]) -> None:
        sides[side] = rates
        for figure, rate in rates.items():
            sides[OURS][f"{figure.removesuffix('_per_s')}_over_{name}"] = sides[OURS][figure] / rate

    sides = {OURS: rates_of(OURS, ROOT)}
    if stage.against:
        release = install(stage.root, stage.against).directory
        add_peer(stage.against, "baseline", rates_of("baseline", release))
    add_peer(THEIRS, "sqlite", indexed_sql.sqlite_rates(stage.root / "indexed.sqlite", rows))
    return sides


def _select_star(stage: Stage) -> dict[str, float]:
    figures = run_module(ROOT, select_star.__name__, stage.root)
    if stage.against:
        earlier = run_module(install(stage.root, stage.against).directory, select_star.__name__, stage.root)
        figures |= {f"{stage.against}_{name}": value for name, value in earlier.items()}
    return figures


def _fill(db: neumann.sync.Store, orders: Sequence[dict[str, Any]]) -> None:
    numbers = filled.shuffled(len(orders))
    for first in range(0, len(numbers), _BATCH_ROWS):
        db.batch(
            neumann.Put(filled.TABLE, filled.key(n), orders[n]) for n in numbers[first : first + _BATCH_ROWS]
        )
    db.snapshot()


def _theirs(path: Path, orders: Sequence[dict[str, Any]]) -> sqlite3.Connection:
    peer = sqlite3.connect(path)
    peer.execute(f"PRAGMA cache_size = -{_CACHE_BYTES // 1024}")
    peer.execute(f"CREATE TABLE {filled.TABLE} (key TEXT PRIMARY KEY, value TEXT)")
    records = (
        (filled.key(number), json.dumps(orders[number], separators=(",", ":")))
        for number in filled.shuffled(len(orders))
    )
    with peer:
        peer.executemany(f"INSERT INTO {filled.TABLE} VALUES (?, ?)", records)
    return peer


def _rate(query: Callable[[str], Any], sql: str, rows: int) -> tuple[float, list[Any]]:
    begin = time.process_time()
    result = list(query(sql))
    return rows / (time.process_time() - begin), result
