"""The CPU time of `history TABLE --field F`, against that of `history TABLE`."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import neumann
import neumann.sync
from bench.harness.measured import Measured, Round, growth, progress, tell
from bench.harness.stage import OURS, Stage
from tests.support import shop
from tests.support.cluster import BIN

_ROWS = 100_000
_QUICK_ROWS = 20_000
_SINGLE_PUTS_PER_BATCH = 100
_TIMEOUT_S = 300.0
_FIELDS = ("state", "total", "items")
"""One has a few values, one has mostly distinct numbers, and one has distinct lists of maps."""


def measure(stage: Stage) -> Measured:
    """Every change in the window alters all three fields, so the summary of a field can skip none."""
    rows = _QUICK_ROWS if stage.quick else _ROWS
    root = stage.root / "field_history"
    progress(f"field_history: writing and updating {rows:,} rows")
    since = _write(root, rows)
    words = ["history", shop.ORDERS, "--from", str(since), "--repo", str(root / "backups")]
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        table_s = _cpu_seconds(words)
        fields = {f"{field}_cpu_s": _cpu_seconds([*words, "--field", field]) for field in _FIELDS}
        rounds.append({OURS: {"table_cpu_s": table_s, **fields, "slowest_cpu_s": max(fields.values())}})
        tell("field_history", number, stage.rounds, rounds[-1])
    meaning = f"CPU time to summarize the slowest field of {rows:,} updates, over that for the table"
    return Measured("field_history", meaning, tuple(rounds), growth("slowest_cpu_s", "table_cpu_s"))


def _write(root: Path, rows: int) -> int:
    """Return the index before the updates."""
    (root / "backups").mkdir(parents=True)
    with neumann.sync.open(root / "data", protect=root / "backups", timeout_s=_TIMEOUT_S) as db:
        since = max(db.batch(batch) for batch in shop.batches(rows))
        for batch in shop.batches(rows):
            updates = [neumann.Put(put.table, put.key, _updated(put.value)) for put in batch]
            for put in updates[:_SINGLE_PUTS_PER_BATCH]:
                db.put(put.table, put.key, put.value)
            db.batch(updates[_SINGLE_PUTS_PER_BATCH:])
    return since


def _updated(order: shop.Order) -> shop.Order:
    return shop.advanced(order) | {"total": order["total"] * 100, "items": [*order["items"], {"sku": "gift"}]}


def _cpu_seconds(words: list[str]) -> float:
    before = os.times()
    subprocess.run([BIN / "neumann-admin", *words], check=True, capture_output=True)
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system
