"""Measures SQL reports that scan a table for one or two of its fields, for the benchmark `sql_filter`.

`python -m bench.harness.sql_scans DIRECTORY` measures the release of neumann that it imports, on 50,000
orders in table files. It prints as JSON the rows that each statement scans in a CPU second, in the best of
its runs. `scans_rows_per_s` is the geometric mean.
"""

import json
import statistics
import sys
import time
from itertools import batched

import neumann.sync
from bench.harness.orders import key, order

_ROWS = 50_000
_BATCH_ROWS = 1000
_RUNS = 3
_STATEMENTS = {
    "scan_filter": "SELECT count(*) FROM orders WHERE total > 900",
    "scan_group": "SELECT state, count(*), sum(total) FROM orders GROUP BY 1",
    "scan_like": "SELECT count(*) FROM orders WHERE email LIKE 'a%'",
    "scan_top": "SELECT key, total FROM orders ORDER BY total DESC LIMIT 10",
}


def _measure(path: str) -> dict[str, float]:
    """Measure the store at `path`. The first round fills it, and later ones reuse it."""
    with neumann.sync.open(path, timeout_s=120, query_timeout_s=120) as db:
        if not db.tables():
            for numbers in batched(range(_ROWS), _BATCH_ROWS, strict=False):
                db.batch(neumann.Put("orders", key(number), order(number)) for number in numbers)
            db.snapshot()

        rates = {
            f"{name}_rows_per_s": _ROWS / min(_cpu_s(db, sql) for _ in range(_RUNS))
            for name, sql in _STATEMENTS.items()
        }
    return {**rates, "scans_rows_per_s": statistics.geometric_mean(rates.values())}


def _cpu_s(db: neumann.sync.Store, sql: str) -> float:
    begun_s = time.process_time()
    db.query(sql)
    return time.process_time() - begun_s


if __name__ == "__main__":
    print(json.dumps(_measure(sys.argv[1])))
