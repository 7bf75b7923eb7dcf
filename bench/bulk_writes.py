"""CPU time of `put_many` and `update_all` on 100,000 rows, beside the loops that they replace.

Each figure has a new store in this process, as a script opens it, so it includes the node's work. A loop of
`update` waits for the disk at every row. It therefore runs on only some rows of the table, and is scaled up.

Figures:
    batches_cpu_s, put_many_cpu_s          to load the dicts, in batches of 1,000 or in one call
    KIND_loop_cpu_s, KIND_update_all_cpu_s to change every row, where KIND is `dict` or `dataclass`
"""

import os
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import batched, islice
from typing import Any

import neumann.sync
from bench.harness.measured import Measured, Round, print_round
from bench.harness.stage import OURS, Stage
from neumann.sync import Put, Store
from tests.support.process import cpu_seconds

_ROWS, _ROWS_QUICK = 100_000, 10_000
_BATCH_ROWS = 1000
_LOOP_SHARE = 40
"""The loop of `update` changes one in this many rows."""
_MEANINGS = {
    "put_many_ratio": "CPU time of put_many over that of plain batches (less is better)",
    "dict_update_ratio": "CPU time of a loop of update over that of update_all, with dicts (more is better)",
    "dataclass_update_ratio": "  the same with a dataclass",
}


@dataclass
class Account:
    email: str
    plan: str
    credit: int


def measure(stage: Stage) -> Measured:
    rows = _ROWS_QUICK if stage.quick else _ROWS
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        figures = _measure_loads(stage, rows)
        figures |= _measure_updates(
            stage, rows, "dict", None, lambda old: old | {"credit": old["credit"] + 1}
        )
        figures |= _measure_updates(
            stage, rows, "dataclass", Account, lambda old: replace(old, credit=old.credit + 1)
        )
        rounds.append({OURS: figures})
        print_round("bulk_writes", number, stage.rounds, rounds[-1])
    return Measured.of_ratios("bulk_writes", _MEANINGS, rounds, peer="")


def _measure_loads(stage: Stage, rows: int) -> dict[str, float]:
    def load_in_batches(db: Store) -> None:
        for batch in batched(_accounts(rows), _BATCH_ROWS, strict=False):
            db.batch([Put("accounts", key, value) for key, value in batch])

    batches_s = _cpu_s(stage, load_in_batches, rows_before=0)
    put_many_s = _cpu_s(stage, lambda db: db.put_many("accounts", _accounts(rows)), rows_before=0)
    return {
        "batches_cpu_s": batches_s,
        "put_many_cpu_s": put_many_s,
        "put_many_ratio": put_many_s / batches_s,
    }


def _measure_updates(
    stage: Stage, rows: int, kind: str, model: type | None, change: Callable[[Any], Any]
) -> dict[str, float]:
    def update_in_a_loop(db: Store) -> None:
        table = db.table("accounts", model)
        for row in islice(table.scan(), rows // _LOOP_SHARE):
            table.update(row.key, change, keep_expiry=True)

    def update_all(db: Store) -> None:
        changed = db.table("accounts", model).update_all(change)
        assert changed == rows

    loop_s = _LOOP_SHARE * _cpu_s(stage, update_in_a_loop, rows_before=rows)
    update_all_s = _cpu_s(stage, update_all, rows_before=rows)
    return {
        f"{kind}_loop_cpu_s": loop_s,
        f"{kind}_update_all_cpu_s": update_all_s,
        f"{kind}_update_ratio": loop_s / update_all_s,
    }


def _accounts(rows: int) -> Iterator[tuple[str, dict[str, object]]]:
    return ((f"{n:08}", {"email": f"user{n}@example.com", "plan": "free", "credit": n}) for n in range(rows))


def _cpu_s(stage: Stage, work: Callable[[Store], object], *, rows_before: int) -> float:
    """Return the CPU time, with that of helper processes, of some work on a new store with these rows."""
    with tempfile.TemporaryDirectory(dir=stage.root) as directory, neumann.sync.open(directory) as db:
        db.put_many("accounts", _accounts(rows_before))
        db.snapshot()  # Otherwise, the flush of those rows could fall into the measurement.

        before_s = cpu_seconds(os.getpid())
        work(db)
        return cpu_seconds(os.getpid()) - before_s
