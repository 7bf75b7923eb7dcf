"""`neumann-admin export` to JSON Lines and to CSV, beside a program that writes the same files from sqlite3.

Both stores have the same orders. neumann's is a running shared store, so its node sends the rows to the
command. sqlite3 has one JSON text for each row, which the program decodes, and writes with `json` or `csv`.

Figures:
    jsonl_s, csv_s     CPU seconds; neumann's are those of the command and of the node together
    FORMAT_command_s   the command's share of them
    FORMAT_over_sqlite neumann's CPU time over the program's; lower is better
"""

import csv
import json
import sqlite3
import time
from contextlib import closing
from itertools import batched
from pathlib import Path

import neumann.sync
from bench.harness import orders, usage
from bench.harness.measured import Measured, Round, print_round
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.cluster import BIN

_ROWS = 50_000
_ROWS_QUICK = 20_000
_BATCH_ROWS = 1000
_FORMATS = ("jsonl", "csv")
_RATIOS = {
    "jsonl_over_sqlite": "CPU time of an export to JSON Lines over that with sqlite3",
    "csv_over_sqlite": "CPU time of an export to CSV over that with sqlite3",
}


def measure(stage: Stage) -> Measured:
    """Fill both stores once, and export both formats in each round.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    rows = _ROWS_QUICK if stage.quick else _ROWS
    root = stage.root / "exports"
    root.mkdir(parents=True)

    rounds: list[Round] = []
    with (
        neumann.sync.open(root / "data", shared=True, timeout_s=120) as db,
        closing(sqlite3.connect(root / "orders.sqlite")) as peer,
    ):
        _fill(db, peer, rows)
        for number in range(1, stage.rounds + 1):
            ours, theirs = {}, {}
            for name in _FORMATS:
                command_s, node_s = _export(root / "data", root / f"ours-{number}.{name}", rows)
                sqlite_s = _export_sqlite(peer, root / f"theirs-{number}.{name}")
                ours[f"{name}_s"] = command_s + node_s
                ours[f"{name}_command_s"] = command_s
                ours[f"{name}_over_sqlite"] = (command_s + node_s) / sqlite_s
                theirs[f"{name}_s"] = sqlite_s
            rounds.append({OURS: ours, THEIRS: theirs})
            print_round("exports", number, stage.rounds, rounds[-1])

    return Measured.of_ratios("exports", _RATIOS, rounds, "sqlite3")


def _fill(db: neumann.sync.Store, peer: sqlite3.Connection, rows: int) -> None:
    peer.execute("CREATE TABLE orders (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
    for numbers in batched(range(rows), _BATCH_ROWS, strict=False):
        batch = {orders.key(number): orders.order(number) for number in numbers}
        db.batch(neumann.Put("orders", key, order) for key, order in batch.items())
        with peer:
            records = ((key, json.dumps(order)) for key, order in batch.items())
            peer.executemany("INSERT INTO orders VALUES (?, ?)", records)
    db.compact()  # Otherwise the node would merge its files during the first export.


def _export(data_dir: Path, file: Path, rows: int) -> tuple[float, float]:
    """Export the orders of the running store. Return the CPU time of the command, and of the node."""
    words = ["export", "orders", "--output", str(file), "--data-dir", str(data_dir)]
    with usage.watching(int((data_dir / "lock").read_text())) as node:
        command = usage.of_command([BIN / "neumann-admin", *words])

    header_lines = file.suffix == ".csv"
    assert file.read_bytes().count(b"\n") == rows + header_lines
    return command.cpu_s, node.cpu_s


def _export_sqlite(peer: sqlite3.Connection, file: Path) -> float:
    """Export the orders in key order, and return the CPU time."""
    began_s = time.process_time()
    selected = peer.execute("SELECT key, value FROM orders ORDER BY key")
    records = ((key, json.loads(text)) for key, text in selected)
    with file.open("w", newline="") as output:
        if file.suffix == ".csv":
            writer = csv.DictWriter(output, ["key", *orders.order(0)])
            writer.writeheader()
            for key, order in records:
                writer.writerow({**order, "key": key, "items": json.dumps(order["items"])})
        else:
            for key, order in records:
                print(json.dumps({"key": key, "value": order}), file=output)
    return time.process_time() - began_s
