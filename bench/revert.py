"""The CPU time of reverting 100,000 deleted or updated orders of the shop, against that of writing them."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import neumann
import neumann.sync
from bench.harness.measured import Measured, Round, growth, tell
from bench.harness.stage import OURS, Stage
from neumann.env.lock import lock_holder
from neumann.format.names import Paths
from tests.support import shop
from tests.support.cluster import BIN
from tests.support.process import cpu_seconds

_ROWS = 100_000
_QUICK_ROWS = 20_000
_TIMEOUT_S = 300.0


def measure(stage: Stage) -> Measured:
    """Each revert includes its diff. The command also writes an undo file, and `db.revert` does not."""
    rows = _QUICK_ROWS if stage.quick else _ROWS
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        rounds.append({OURS: _round(stage.root / f"revert-{number}", rows)})
        tell("revert", number, stage.rounds, rounds[-1])
    meaning = f"CPU time of neumann-admin revert and the node for {rows:,} rows, over writing them"
    return Measured("revert", meaning, tuple(rounds), growth("command_total_s", "write_total_s"))


def _round(root: Path, rows: int) -> dict[str, float]:
    data = root / "data"
    backups = root / "backups"
    backups.mkdir(parents=True)
    batches = list(shop.batches(rows))
    figures: dict[str, float] = {}
    with neumann.sync.open(data, protect=backups, timeout_s=_TIMEOUT_S) as db:
        node = lock_holder(Paths(str(data)).lock)

        def delete_table() -> int:
            assert db.count(shop.ORDERS) == rows
            since = db.index()
            db.delete_all(shop.ORDERS)
            db.wait_protected(_TIMEOUT_S)
            return since

        def zero_totals() -> int:
            since = db.index()
            for batch in batches:
                db.batch([neumann.Put(put.table, put.key, put.value | {"total": 0}) for put in batch])
            db.wait_protected(_TIMEOUT_S)
            return since

        with _timed("write", node, figures):
            for batch in batches:
                db.batch(batch)
        for prefix, make_mistake in (("", delete_table), ("updates_", zero_totals)):
            undo_file = root / f"{prefix}undo.jsonl"
            words = "revert", "--from", str(make_mistake()), "--confirm", "--undo-file", undo_file
            with _timed(f"{prefix}command", node, figures):
                subprocess.run(
                    [BIN / "neumann-admin", *words, "--data-dir", data], check=True, capture_output=True
                )
            since = make_mistake()
            with _timed(f"{prefix}library", node, figures):
                assert db.revert(neumann.Repository(backups).diff(since)).reverted == rows
    return figures


@contextmanager
def _timed(name: str, node: int, figures: dict[str, float]) -> Iterator[None]:
    """Record the CPU time of the client, and the total with the node and its helper processes."""
    client_s = _client_seconds()
    node_s = cpu_seconds(node)
    yield
    figures[f"{name}_client_s"] = _client_seconds() - client_s
    figures[f"{name}_total_s"] = figures[f"{name}_client_s"] + cpu_seconds(node) - node_s


def _client_seconds() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system
