"""A diff of 1,000 changes in 1,000,000 rows against `open_at`, and the memory to revert a deleted table.

A diff lists the rows that changed between two points of a repository's log, and `revert` undoes them.
`open_at` opens the whole store as it was at one point, and serves as the yardstick for the diff. A backup
just before the changes makes `open_at` as cheap as it can be.

A later diff takes longer, because it replays the log since the backup.

Figures:
    open_at_s, diff_s  the time of each call; the ratio is `diff_s` over `open_at_s`
    revert_s           the time to bring back all rows of a deleted table
    client_peak_mib    the peak resident memory of the process that does so
    load_cpu_s         the CPU time of the client and the node to load 250,000 rows into another store
    command_cpu_s      the same for `revert --confirm` of a program that has changed each of those rows
    command_loads      the latter over the former
"""

import multiprocessing
import os
import random
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import neumann
import neumann.sync
from bench.harness import usage
from bench.harness.measured import Measured, Round, growth, print_round, progress
from bench.harness.stage import OURS, Stage
from bench.memory import mib
from neumann.env.lock import lock_holder
from neumann.format.names import Paths
from tests.support import shop
from tests.support.cluster import BIN
from tests.support.repositories import created

_ROWS = 1_000_000
_QUICK_ROWS = 20_000
_CHANGES = 1000
_PROTECT_TIMEOUT_S = 300.0  # the time limit for writes to reach the repository


def measure(stage: Stage) -> Measured:
    """Time the diff in each round, and each revert once.

    `stage` has the options of the run. There is no peer, so all figures belong to the side OURS.
    """
    rows = _QUICK_ROWS if stage.quick else _ROWS
    root = stage.root / "undo"
    created(root / "backups")
    repo = neumann.Repository(root / "backups")
    rng = random.Random(1)
    rounds: list[Round] = []

    with _open(root) as db:
        progress(f"undo: writing {rows:,} rows")
        for batch in shop.batches(rows):
            db.batch(batch)
        db.backup(repo.location)

        # The diff covers the log from the index `since` to that of the last change, `until`.
        since = db.index()
        for number in rng.sample(range(rows), _CHANGES):
            until = db.put(shop.ORDERS, shop.key(number), shop.advanced(shop.order(number)))
        db.wait_protected(_PROTECT_TIMEOUT_S)

        for number in range(1, stage.rounds + 1):
            rounds.append({OURS: _time_diff(repo, since, until)})
            print_round("undo", number, stage.rounds, rounds[-1])

        progress("undo: deleting the table, and reverting that")
        db.delete_all(shop.ORDERS)
        db.wait_protected(_PROTECT_TIMEOUT_S)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as client:
            rounds.append({OURS: client.submit(_revert, root, until, rows).result()})

    progress("undo: reverting a program's updates with the command")
    rounds.append({OURS: _measure_command(stage.root / "undo-command", rows // 4)})

    meaning = f"a diff of {_CHANGES:,} changes among {rows:,} rows over one open_at"
    return Measured("undo", meaning, tuple(rounds), growth("diff_s", "open_at_s"))


def _open(root: Path) -> neumann.sync.Store:
    """Open the store as a shared one, so that the process that reverts can open it too."""
    return neumann.sync.open(root / "data", protect=root / "backups", shared=True)


def _time_diff(repo: neumann.Repository, since: int, until: int) -> dict[str, float]:
    begin = time.perf_counter()
    repo.open_at(until_index=until).close()
    opened = time.perf_counter()
    changes = list(repo.diff(since, until))
    assert len(changes) == _CHANGES
    return {"open_at_s": opened - begin, "diff_s": time.perf_counter() - opened}


def _revert(root: Path, since: int, rows: int) -> dict[str, float]:
    """Revert all changes after the index `since`.

    This runs in a new process, so its peak memory (VmHWM) is that of the diff and the revert.
    """
    begin = time.perf_counter()
    with _open(root) as db:
        result = db.revert(neumann.Repository(root / "backups").diff(since))
    assert result.reverted == rows
    return {"revert_s": time.perf_counter() - begin, "client_peak_mib": mib(os.getpid(), "VmHWM")}


def _measure_command(root: Path, rows: int) -> dict[str, float]:
    """Load a new store, let a program change every row, and undo that with `neumann-admin revert`."""
    data = root / "data"
    created(root / "backups")
    batches = list(shop.batches(rows))

    with _open(root) as db:
        node_pid = lock_holder(Paths(str(data)).lock)
        with usage.watching(node_pid) as loading:
            began_s = time.thread_time()
            for batch in batches:
                db.batch(batch)
            client_cpu_s = time.thread_time() - began_s
        db.backup(root / "backups")

        since = db.index()
        with neumann.sync.open(data, writer="mistake") as program:
            for batch in batches:
                program.batch(neumann.Put(put.table, put.key, put.value | {"total": 0}) for put in batch)
        db.wait_protected(_PROTECT_TIMEOUT_S)

        command: list[str | Path] = [BIN / "neumann-admin", "revert", "--writer", "mistake", "--confirm"]
        command += ["--from", str(since), "--data-dir", data, "--undo-file", root / "undo.jsonl", "--quiet"]
        with usage.watching(node_pid) as reverting:
            command_cpu_s = usage.of_command(command).cpu_s

        last = batches[-1][-1]
        row = db.get(last.table, last.key)
        assert row is not None
        assert row.value == last.value

    load_s = client_cpu_s + loading.cpu_s
    revert_s = command_cpu_s + reverting.cpu_s
    return {"load_cpu_s": load_s, "command_cpu_s": revert_s, "command_loads": revert_s / load_s}
