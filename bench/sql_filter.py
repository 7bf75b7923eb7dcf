"""Filters and a small join of `db.query`, with and without indexes, beside sqlite3; `SELECT *` by key.

There are four parts, all on tables of orders:

1. Filters without an index (`_FILTERS`). Both sides count the matches among 200,000 rows, which sqlite3
   holds as JSON. FILTER_rows_per_s is the rows searched in a CPU second. The main ratio is neumann's
   `fifth_rows_per_s` over sqlite3's.
2. Statements that an index serves (harness/indexed_sql.py). STATEMENT_over_sqlite is neumann's rate over
   sqlite3's, and STATEMENT_over_baseline that over the rate of the release that --against names.
3. `SELECT *` for one key, compared with a statement that names its columns (harness/select_star.py).
4. Reports that scan a table for one or two fields (harness/sql_scans.py). `scans_over_baseline` is their rate
   over that of the release that --against names.

neumann runs in the benchmark's process. sqlite3 reads the fields with `json_extract`.

For `star_over_named`, lower is better. For all other ratios, higher is.
"""

import json
import sqlite3
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import neumann.sync
from bench.harness import filled, indexed_sql, select_star, sql_scans
from bench.harness.baseline import install, run_module
from bench.harness.measured import Measured, Round, print_round, rate_ratio
from bench.harness.orders import order
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.releases import ROOT

_ROWS = 200_000
_ROWS_QUICK = 50_000
_BATCH_ROWS = 1000
_CACHE_BYTES = 64 * 1024 * 1024
_FILTERS = {
    "fifth": ("state", "= 'paid'"),
    "two_fifths": ("state", "IN ('paid', 'new')"),
    "one_row": ("email", f"= '{order(77)['email']}'"),
    "number": ("id", "= 77"),
}
"""The field and the condition of each filter, which is named for what it selects.

A number cannot be found without decoding every row.
"""
_RATIOS = (
    ("scans_over_baseline", "rate of scans for one or two fields over that of the earlier release"),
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
    """Fill both stores once, and measure all four parts in each round.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    rows = _ROWS_QUICK if stage.quick else _ROWS
    orders = [order(number) for number in range(rows)]
    rounds: list[Round] = []
    with (
        neumann.sync.open(stage.root / "orders", timeout_s=120, query_timeout_s=120) as db,
        closing(_filled_sqlite(stage.root / "orders.sqlite", orders)) as peer,
    ):
        _fill(db, orders)
        del orders

        for number in range(1, stage.rounds + 1):
            sides = _with_indexes(stage, rows)
            sides[OURS] |= _select_star(stage) | _scans(stage)
            for name, (field, condition) in _FILTERS.items():
                our_rate, sqlite_rate = _filter_rates(db, peer, field, condition, rows)
                sides[OURS][f"{name}_rows_per_s"] = our_rate
                sides[THEIRS][f"{name}_rows_per_s"] = sqlite_rate
            rounds.append(sides)
            print_round("sql_filter", number, stage.rounds, sides)

    meaning = "rows against sqlite3, of which a fifth match"
    return Measured("sql_filter", meaning, tuple(rounds), rate_ratio("fifth_rows_per_s"), "sqlite3", _RATIOS)


def _filter_rates(
    db: neumann.sync.Store, peer: sqlite3.Connection, field: str, condition: str, rows: int
) -> tuple[float, float]:
    """Count the matching rows on both sides, which must agree. Return neumann's rate and sqlite3's."""
    count_where = f"SELECT count(*) FROM {filled.TABLE} WHERE"
    our_sql = f"{count_where} {field} {condition}"
    sqlite_sql = f"{count_where} json_extract(value, '$.{field}') {condition}"

    our_rate, our_count = _rate(lambda sql: db.query(sql).rows, our_sql, rows)
    sqlite_rate, sqlite_count = _rate(peer.execute, sqlite_sql, rows)

    assert our_count == sqlite_count
    return our_rate, sqlite_rate


def _with_indexes(stage: Stage, rows: int) -> dict[str, dict[str, float]]:
    """Return each side's rates of the indexed statements. Each release runs in a process of its own."""

    def rates_of(name: str, release: Path) -> dict[str, float]:
        return run_module(release, indexed_sql.__name__, stage.root / f"indexed-{name}", rows, stage.seconds)

    def add_peer(side: str, name: str, rates: dict[str, float]) -> None:
        """Record a peer's rates, and add our rates over them to our figures."""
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
    """Return the figures of `SELECT *`. Those of an earlier release have its version as a prefix."""
    figures = run_module(ROOT, select_star.__name__, stage.root)
    if stage.against:
        earlier = run_module(install(stage.root, stage.against).directory, select_star.__name__, stage.root)
        figures |= {f"{stage.against}_{name}": value for name, value in earlier.items()}
    return figures


def _scans(stage: Stage) -> dict[str, float]:
    """Return the rates of the scans. Those of an earlier release have its version as a prefix."""
    figures = run_module(ROOT, sql_scans.__name__, stage.root / "scans")
    if stage.against:
        release = install(stage.root, stage.against).directory
        earlier = run_module(release, sql_scans.__name__, stage.root / "scans-baseline")
        figures["scans_over_baseline"] = figures["scans_rows_per_s"] / earlier["scans_rows_per_s"]
        figures |= {f"{stage.against}_{name}": value for name, value in earlier.items()}
    return figures


def _fill(db: neumann.sync.Store, orders: Sequence[dict[str, Any]]) -> None:
    """Write the orders in random order, and flush them to table files."""
    numbers = filled.shuffled(len(orders))
    for first in range(0, len(numbers), _BATCH_ROWS):
        db.batch(
            neumann.Put(filled.TABLE, filled.key(n), orders[n]) for n in numbers[first : first + _BATCH_ROWS]
        )
    db.snapshot()


def _filled_sqlite(path: Path, orders: Sequence[dict[str, Any]]) -> sqlite3.Connection:
    """Create a SQLite database with the same orders as JSON, written in the same order."""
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
    """Run a statement that searches `rows` rows. Return the rows for each CPU second, and its result."""
    begin = time.process_time()
    result = list(query(sql))
    return rows / (time.process_time() - begin), result
