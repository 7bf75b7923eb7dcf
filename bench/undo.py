"""A diff of 1,000 changes in 1,000,000 rows against `open_at`, and the memory to revert a deleted table."""

from __future__ import annotations

import multiprocessing
import os
import random
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import neumann
import neumann.sync
from bench.harness.measured import Measured, Round, growth, progress, tell
from bench.harness.stage import OURS, Stage
from bench.memory import mib
from tests.support import shop

_ROWS = 1_000_000
_QUICK_ROWS = 20_000
_CHANGES = 1000
_PROTECT_S = 300.0


def measure(stage: Stage) -> Measured:
    """A backup just before the changes makes `open_at` as cheap as it can be. The revert runs only once."""
    rows = _QUICK_ROWS if stage.quick else _ROWS
    root = stage.root / "undo"
    (root / "backups").mkdir(parents=True)
    repo = neumann.Repository(root / "backups")
    rng = random.Random(1)
    rounds: list[Round] = []
    with _open(root) as db:
        progress(f"undo: writing {rows:,} rows")
        for batch in shop.batches(rows):
            db.batch(batch)
        db.backup(repo.location)
        since = db.index()
        for number in rng.sample(range(rows), _CHANGES):
            until = db.put(shop.ORDERS, shop.key(number), shop.advanced(shop.order(number)))
        db.wait_protected(_PROTECT_S)
        for number in range(1, stage.rounds + 1):
            rounds.append({OURS: _time_diff(repo, since, until)})
            tell("undo", number, stage.rounds, rounds[-1])

        progress("undo: deleting the table, and reverting that")
        db.delete_all(shop.ORDERS)
        db.wait_protected(_PROTECT_S)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as client:
            rounds.append({OURS: client.submit(_revert, root, until, rows).result()})
    meaning = f"a diff of {_CHANGES:,} changes among {rows:,} rows over one open_at"
    return Measured("undo", meaning, tuple(rounds), growth("diff_s", "open_at_s"))


def _open(root: Path) -> neumann.sync.Store:
    return neumann.sync.open(root / "data", protect=root / "backups", shared=True)


def _time_diff(repo: neumann.Repository, since: int, until: int) -> dict[str, float]:
    begin = time.perf_counter()
    repo.open_at(until_index=until).close()
    opened = time.perf_counter()
    changes = list(repo.diff(since, until))
    assert len(changes) == _CHANGES
    return {"open_at_s": opened - begin, "diff_s": time.perf_counter() - opened}


def _revert(root: Path, since: int, rows: int) -> dict[str, float]:
    """Runs in a new process, whose peak memory is that of the diff and the revert."""
    begin = time.perf_counter()
    with _open(root) as db:
        result = db.revert(neumann.Repository(root / "backups").diff(since))
    assert result.reverted == rows
    return {"revert_s": time.perf_counter() - begin, "client_peak_mib": mib(os.getpid(), "VmHWM")}
