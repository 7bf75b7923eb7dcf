"""Single calls to a shared store from 1 and 4 worker processes, beside sqlite3, diskcache and Valkey."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from bench import shared_calls
from bench.harness import orders
from bench.harness.load import Missing, require_conda
from bench.harness.measured import Measured, progress, tell
from bench.harness.shared_stores import TIMEOUT_S, VALKEY_SOCKET
from bench.harness.shared_worker import ASYNC, DISKCACHE, SQLITE, STORES, SYNC, VALKEY, Worker
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.process import Process

_ROWS, _ROWS_QUICK = 20_000, 2000
_BATCH_ROWS = 1000
_WORKERS = (1, 4)
_OWNERS = {SYNC: OURS, ASYNC: OURS, SQLITE: THEIRS, DISKCACHE: THEIRS, VALKEY: THEIRS}
_WORKLOADS = {
    # The sides in the order in which they take turns. Ours runs next to each peer that it is divided by.
    "get": (SYNC, SQLITE, ASYNC, DISKCACHE, VALKEY),
    "mix": (SYNC, SQLITE, DISKCACHE, VALKEY),
    "put": (SQLITE, SYNC, VALKEY, DISKCACHE),
    "update": (SYNC, VALKEY, SQLITE, DISKCACHE),
    "scan": (SYNC, SQLITE, VALKEY),
}
_RATIOS = (
    # The workload, the label of the ratio, and its two sides.
    ("get", SYNC, SYNC, SQLITE),
    ("get", ASYNC, ASYNC, SQLITE),
    ("mix", SYNC, SYNC, SQLITE),
    ("put", f"{SYNC}_{SQLITE}", SYNC, SQLITE),
    ("put", SYNC, SYNC, VALKEY),
    ("update", SYNC, SYNC, VALKEY),
    ("scan", SYNC, SYNC, SQLITE),
)


def measure(stage: Stage) -> Measured:
    """Each workload finishes all its rounds before the next begins, so the gets meet warm caches.

    A figure is named WORKLOAD_WORKERS_SIDE, and "mix" is 95 % gets and 5 % puts.
    """
    rounds: list[dict[str, dict[str, float]]] = [{} for _ in range(stage.rounds)]
    with ExitStack() as running:
        workers = _start_sides(stage, running)
        for workload, count in itertools.product(_WORKLOADS, _WORKERS):
            sides = {side: workers[side][:count] for side in _WORKLOADS[workload] if side in workers}
            for group in sides.values():
                _rate(group, workload, stage.warmup_s / 2)
            for number, figures in enumerate(rounds, 1):
                rates = {side: _rate(group, workload, stage.seconds / 10) for side, group in sides.items()}
                tell(f"shared {workload} x{count}", number, stage.rounds, {"": rates})
                for side, rate in rates.items():
                    figures.setdefault(_OWNERS[side], {})[f"{workload}_{count}_{side}_per_s"] = rate
                for name, label, ours, peer in _RATIOS:
                    if name == workload and ours in rates and peer in rates:
                        figures[OURS][f"{workload}_{count}_{label}_ratio"] = rates[ours] / rates[peer]
    meanings = {
        f"{workload}_{count}_{label}_ratio": f"against {peer}, {ours} {workload}, workers: {count}"
        for count in _WORKERS
        for workload, label, ours, peer in _RATIOS
    }
    for figures, calls in zip(rounds, shared_calls.measure(stage).rounds, strict=True):
        for side, numbers in calls.items():
            figures[side].update(numbers)
    return Measured.of_ratios("shared", meanings | shared_calls.MEANINGS, rounds, "peers")


def _start_sides(stage: Stage, running: ExitStack) -> dict[str, list[Worker]]:
    """Give each installed side its own filled store, and workers that have read all of it."""
    rows = _ROWS_QUICK if stage.quick else _ROWS
    workers: dict[str, list[Worker]] = {}
    for side in (side for side, owner in _OWNERS.items() if owner in stage.sides):
        directory = stage.root / "shared" / side
        directory.mkdir(parents=True)
        try:
            if side == VALKEY:
                _start_valkey(directory, running)
            store = STORES[side](directory)
        except Missing as error:
            progress(f"shared: without {side}: {error}")
            continue
        progress(f"shared: filling {side} with {rows:,} rows")
        with closing(store):
            for first in range(0, rows, _BATCH_ROWS):
                store.put_all({orders.key(n): orders.order(n) for n in range(first, first + _BATCH_ROWS)})
            workers[side] = [
                running.enter_context(closing(Worker(side, directory, rows, seed)))
                for seed in range(1, max(_WORKERS) + 1)
            ]
            for worker in workers[side]:
                worker.result()
    return workers


def _start_valkey(directory: Path, running: ExitStack) -> None:
    socket = directory / VALKEY_SOCKET
    command: list[str | Path] = [require_conda("valkey-server"), "--dir", directory]
    command += ["--port", "0", "--unixsocket", socket]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    server = Process(VALKEY, command, directory / "log")
    running.callback(server.stop)
    server.wait_until(socket.exists, TIMEOUT_S, "listening")


def _rate(workers: Sequence[Worker], workload: str, seconds: float) -> float:
    for worker in workers:
        worker.start(workload, seconds)
    return sum(worker.result() for worker in workers)
