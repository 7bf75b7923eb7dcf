"""Single calls to a shared store from 1, 4 and 16 processes, beside sqlite3, diskcache and Valkey.

A *shared* store is one that several processes on a machine open together. Each *side* is a store of 20,000
orders that syncs every write: neumann through its `sync` or its `async` interface, or one of the three peers.
A peer that is not installed is left out. Each worker (harness/shared_worker.py) makes one call at a time, on
random keys:

    get, put  read or replace one row
    mix       95 % gets and 5 % puts
    update    read, change and write one row atomically
    scan      read 100 rows in key order

An order has about 280 bytes as JSON, and with --quick there are 2,000. A worker reads all rows once before it
is timed, and every read decodes its values. The sides take turns of half a second, after one turn that does
not count. harness/shared_stores.py sets up the peers:

    sqlite3    WAL mode, `synchronous=FULL`, 64 MiB of cache and of memory map, and JSON values. An update is
               a `BEGIN IMMEDIATE` transaction.
    diskcache  `synchronous=FULL`, no eviction, and pickled values. It has no range scan.
    Valkey     `valkey-server` from conda-forge, a Unix socket, `appendfsync always`, redis-py without
               hiredis, and JSON values. An update uses `WATCH` and `MULTI`. A Lua script would need fewer
               round trips, but cannot call a Python function. A scan reads a sorted set of the keys, and
               then the values.

All rows fit in every cache, so neumann's gets are hits of the row cache. With a slower disk, the rates of one
writer would converge, and many writers would gain, because they share their syncs.

The figure WORKLOAD_WORKERS_SIDE_per_s is the calls a second of all workers together. Each of `_RATIOS`
divides neumann's rate by a peer's, so above 1 neumann is faster. The result also includes the benchmark
`shared_calls`.
"""

import itertools
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from bench import shared_calls
from bench.harness import orders
from bench.harness.load import Missing, require_conda
from bench.harness.measured import Measured, print_round, progress
from bench.harness.shared_stores import TIMEOUT_S, VALKEY_SOCKET
from bench.harness.shared_worker import ASYNC, DISKCACHE, SQLITE, STORES, SYNC, VALKEY, Worker
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.process import Process

_ROWS = 20_000
_ROWS_QUICK = 2000
_BATCH_ROWS = 1000
_WORKERS = (1, 4)
_MANY_WRITERS = 16
"""Only `put` also runs with this many workers, whose writes share the syncs of a neumann store."""
_OWNERS = {SYNC: OURS, ASYNC: OURS, SQLITE: THEIRS, DISKCACHE: THEIRS, VALKEY: THEIRS}
"""Whether the figures of each side are reported as neumann's, or as a peer's."""
_WORKLOADS = {
    # The sides in the order in which they take turns. Ours runs next to each peer that it is divided by.
    "get": (SYNC, SQLITE, ASYNC, DISKCACHE, VALKEY),
    "mix": (SYNC, SQLITE, DISKCACHE, VALKEY),
    "put": (SQLITE, SYNC, VALKEY, DISKCACHE),
    "update": (SYNC, VALKEY, SQLITE, DISKCACHE),
    "scan": (SYNC, SQLITE, VALKEY),
}


class _Ratio(NamedTuple):
    """The rate of the side `ours` over that of `peer`, reported as WORKLOAD_WORKERS_LABEL_ratio."""

    workload: str
    label: str
    ours: str
    peer: str


_RATIOS = (
    _Ratio("get", label=SYNC, ours=SYNC, peer=SQLITE),
    _Ratio("get", label=ASYNC, ours=ASYNC, peer=SQLITE),
    _Ratio("mix", label=SYNC, ours=SYNC, peer=SQLITE),
    _Ratio("put", label=f"{SYNC}_{SQLITE}", ours=SYNC, peer=SQLITE),
    _Ratio("put", label=SYNC, ours=SYNC, peer=VALKEY),
    _Ratio("update", label=SYNC, ours=SYNC, peer=VALKEY),
    _Ratio("scan", label=SYNC, ours=SYNC, peer=SQLITE),
)


def measure(stage: Stage) -> Measured:
    """Run each workload for all its rounds before the next begins, so that the gets meet warm caches.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    runs = [*itertools.product(_WORKLOADS, _WORKERS), ("put", _MANY_WRITERS)]
    rounds: list[dict[str, dict[str, float]]] = [{} for _ in range(stage.rounds)]
    with ExitStack() as running:
        workers = _start_sides(stage, running)
        for workload, count in runs:
            if count == _MANY_WRITERS:
                _add_writers(stage, workers, running)
            sides = {side: workers[side][:count] for side in _WORKLOADS[workload] if side in workers}
            for group in sides.values():
                _rate(group, workload, stage.warmup_s / 2)  # only to warm up
            for number, figures in enumerate(rounds, 1):
                rates = {side: _rate(group, workload, stage.seconds / 10) for side, group in sides.items()}
                print_round(f"shared {workload} x{count}", number, stage.rounds, {"": rates})
                _record(figures, workload, count, rates)

    meanings = {
        f"{workload}_{count}_{label}_ratio": f"against {peer}, {ours} {workload}, workers: {count}"
        for count in (*_WORKERS, _MANY_WRITERS)
        for workload, label, ours, peer in _RATIOS
        if (workload, count) in runs
    }

    # Add the figures of `shared_calls` to the same rounds.
    for figures, calls in zip(rounds, shared_calls.measure(stage).rounds, strict=True):
        for side, numbers in calls.items():
            figures[side].update(numbers)
    return Measured.of_ratios("shared", meanings | shared_calls.MEANINGS, rounds, "peers")


def _record(figures: dict[str, dict[str, float]], workload: str, count: int, rates: dict[str, float]) -> None:
    """Add to a round's figures the rate of each side with `count` workers, and the ratios between them."""
    for side, rate in rates.items():
        figures.setdefault(_OWNERS[side], {})[f"{workload}_{count}_{side}_per_s"] = rate
    for ratio in _RATIOS:
        if ratio.workload == workload and ratio.ours in rates and ratio.peer in rates:
            figures[OURS][f"{workload}_{count}_{ratio.label}_ratio"] = rates[ratio.ours] / rates[ratio.peer]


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
                worker.result()  # The first result only reports that the worker is ready.
    return workers


def _add_writers(stage: Stage, workers: dict[str, list[Worker]], running: ExitStack) -> None:
    """Start further workers for the last run. Earlier, even idle ones could have slowed down the others."""
    rows = _ROWS_QUICK if stage.quick else _ROWS
    for side in workers.keys() & _WORKLOADS["put"]:
        directory = stage.root / "shared" / side
        for seed in range(len(workers[side]) + 1, _MANY_WRITERS + 1):
            worker = running.enter_context(closing(Worker(side, directory, rows, seed, only_writes=True)))
            worker.result()  # It is ready.
            workers[side].append(worker)


def _start_valkey(directory: Path, running: ExitStack) -> None:
    """Start a server on a Unix socket that syncs every write. It stops when `running` is closed."""
    socket = directory / VALKEY_SOCKET
    command: list[str | Path] = [require_conda("valkey-server"), "--dir", directory]
    command += ["--port", "0", "--unixsocket", socket]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    server = Process(VALKEY, command, directory / "log")
    running.callback(server.stop)
    server.wait_until(socket.exists, TIMEOUT_S, "listening")


def _rate(workers: Sequence[Worker], workload: str, seconds: float) -> float:
    """Run the workload on all these workers at the same time, and return the sum of their calls a second."""
    for worker in workers:
        worker.start(workload, seconds)
    return sum(worker.result() for worker in workers)
