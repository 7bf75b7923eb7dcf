"""The part of `shared` with transactions, counters and jobs: one process, beside sqlite3 and a floor.

One process repeats each call of `_WORKLOADS`, `_COLD_WORKLOADS` and `_FILE_WORKLOADS` on up to three *sides*,
which all sync every write:

    OURS    a shared neumann store, whose node runs in another process (harness/application.py)
    THEIRS  sqlite3, within this process (harness/application.py)
    floor   the barest Python server behind a socket (harness/floor.py), which shows what the round trip and
            the sync alone cost; it runs only the workloads with `has_floor`

Figures:
    calls_WORKLOAD_per_s        the calls a second of a side
    calls_WORKLOAD_ratio        neumann's rate over sqlite3's, so above 1 neumann is faster
    calls_WORKLOAD_floor_ratio  the floor's rate over sqlite3's
"""

import itertools
import random
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness import orders
from bench.harness.application import (
    ColdFileReader,
    ColdNeumann,
    ColdSqlite,
    NeumannApplication,
    SqliteApplication,
)
from bench.harness.floor import FloorApplication
from bench.harness.measured import Measured, print_round
from bench.harness.stage import OURS, THEIRS, Stage

PART_OF = "shared"
"""Tells the catalog that another benchmark includes this one."""
_FLOOR = "floor"
_COLD_KEYS = [orders.key(number) for number in range(30_000)]
_KEYS = _COLD_KEYS[:5000]
_BATCH_ROWS = 1000

_Stores = Mapping[str, Callable[[Path], Any]]
"""For each side, the class that opens its store in a directory."""
# The sides take turns in this order, so neumann and the floor both run next to sqlite3, their divisor.
_CACHED: _Stores = {OURS: NeumannApplication, THEIRS: SqliteApplication, _FLOOR: FloorApplication}
_COLD: _Stores = {OURS: ColdNeumann, THEIRS: ColdSqlite, _FLOOR: FloorApplication}
"""For `_COLD_WORKLOADS`: neumann and sqlite3 get caches that are far too small for the rows."""
_FILES: _Stores = {OURS: ColdFileReader, THEIRS: ColdSqlite}
"""For `_FILE_WORKLOADS`: the same, but the application reads neumann's table files without a request."""

_Call = Callable[[Any, random.Random], object]


class _Workload(NamedTuple):
    """A call on a store, and its `text` in the report. With `has_floor`, the floor runs it too."""

    text: str
    call: _Call
    has_floor: bool = True


_WORKLOADS = {
    "typed_get": _Workload("typed get", lambda app, rng: app.get_typed(rng.choice(_KEYS)), has_floor=False),
    "get_many_3": _Workload(
        "get_many of 3", lambda app, rng: app.get_many(rng.sample(_KEYS, 3)), has_floor=False
    ),
    "get_many_100": _Workload(
        "get_many of 100", lambda app, rng: app.get_many(rng.sample(_KEYS, 100)), has_floor=False
    ),
    "count": _Workload("SQL count of 5,000 rows", lambda app, rng: app.count(), has_floor=False),
    "read_5": _Workload(
        "transaction that reads 5 rows",
        lambda app, rng: app.read_together(rng.sample(_KEYS, 5)),
        has_floor=False,
    ),
    "change_2": _Workload(
        "transaction that changes 2 rows", lambda app, rng: app.change_together(rng.sample(_KEYS, 2))
    ),
    "change_100": _Workload(
        "transaction that changes 100 rows", lambda app, rng: app.change_together(rng.sample(_KEYS, 100))
    ),
    "put_in_turn": _Workload(
        "put, 4 workers that take turns", lambda app, rng: app.put_in_turn(rng.choice(_KEYS), _invoice(rng))
    ),
    "increment": _Workload("increment with an expiry", lambda app, rng: app.increment()),
    "job": _Workload("job: put, take and finish", lambda app, rng: app.add_and_run_job()),
    "job_put": _Workload("job: put", lambda app, rng: app.add_job()),
}
_COLD_WORKLOADS = {
    "get_cold": _Workload(
        "get of a row that is only in a table file, through the node",
        lambda app, rng: app.get(rng.choice(_COLD_KEYS)),
    ),
    "get_many_uncached": _Workload(
        "get_many of 10,000 rows that are only in table files",
        lambda app, rng: app.get_many(rng.sample(_COLD_KEYS, 10_000)),
        has_floor=False,
    ),
}
_FILE_WORKLOADS = {
    "get_uncached": _Workload(
        "uncached get, read from the table files",
        lambda app, rng: app.get(rng.choice(_COLD_KEYS)),
        has_floor=False,
    ),
    "get_absent": _Workload(
        "uncached get of an absent key",
        lambda app, rng: app.get_absent(rng.choice(_COLD_KEYS) + "-absent"),
        has_floor=False,
    ),
}


def _meanings() -> dict[str, str]:
    """Return the text that is printed beside each ratio."""
    meanings = {}
    for name, workload in (_WORKLOADS | _COLD_WORKLOADS | _FILE_WORKLOADS).items():
        meanings[f"calls_{name}_ratio"] = f"against sqlite3, {workload.text}"
        if workload.has_floor:
            meanings[f"calls_{name}_floor_ratio"] = "  its floor, against sqlite3"
    return meanings


MEANINGS = _meanings()


def measure(stage: Stage) -> Measured:
    """Fill the stores, and run each workload for all its rounds before the next begins.

    `stage` has the options of the run, such as the number and the length of the rounds.
    """
    rng = random.Random(1)
    rounds: list[dict[str, dict[str, float]]] = [
        {side: {} for side in stage.sides} for _ in range(stage.rounds)
    ]
    for stores, keys, workloads in (
        (_CACHED, _KEYS, _WORKLOADS),
        (_COLD, _COLD_KEYS, _COLD_WORKLOADS),
        (_FILES, _COLD_KEYS, _FILE_WORKLOADS),
    ):
        rows = {key: _invoice(rng) for key in keys}
        with ExitStack() as running:
            apps = _fill(stage, stores, rows, running)
            for name, workload in workloads.items():
                _run_workload(name, workload, apps, rounds, stage, rng)
    return Measured.of_ratios("shared_calls", MEANINGS, rounds, "sqlite3")


def _run_workload(
    name: str,
    workload: _Workload,
    apps: Mapping[str, Any],
    rounds: list[dict[str, dict[str, float]]],
    stage: Stage,
    rng: random.Random,
) -> None:
    """Warm each side up. Then let the sides take turns, and add their figures to each of the `rounds`."""
    sides = {side: app for side, app in apps.items() if workload.has_floor or side != _FLOOR}
    for app in sides.values():
        _rate(workload.call, app, rng, stage.warmup_s / 10)

    for number, figures in enumerate(rounds, 1):
        rates = {side: _rate(workload.call, app, rng, stage.seconds / 20) for side, app in sides.items()}
        print_round(f"shared_calls {name}", number, stage.rounds, {"": rates})
        _record(figures, f"calls_{name}", rates)


def _fill(
    stage: Stage, stores: _Stores, rows: Mapping[str, orders.Order], running: ExitStack
) -> dict[str, Any]:
    """Open a store for each side, and write the rows. The floor runs only if both sides do."""
    apps = {}
    sides = tuple(stores) if len(stage.sides) > 1 else stage.sides
    for side in sides:
        directory = Path(tempfile.mkdtemp(dir=stage.root))
        app = running.enter_context(closing(stores[side](directory)))
        apps[side] = app

        unwritten = iter(rows.items())
        while batch := dict(itertools.islice(unwritten, _BATCH_ROWS)):
            app.put_all(batch)
        if isinstance(app, ColdNeumann | ColdSqlite):
            app.flush()
        assert all(app.get(key) == rows[key] for key in _KEYS)  # This also fills the caches.
    return apps


def _record(figures: dict[str, dict[str, float]], name: str, rates: Mapping[str, float]) -> None:
    """Add the rates of one workload, and their ratios, to the figures of a round."""
    for side, numbers in figures.items():
        numbers[f"{name}_per_s"] = rates[side]
    if OURS in rates and THEIRS in rates:
        figures[OURS][f"{name}_ratio"] = rates[OURS] / rates[THEIRS]
    if _FLOOR in rates:
        figures[OURS][f"{name}_floor_ratio"] = rates[_FLOOR] / rates[THEIRS]


def _invoice(rng: random.Random) -> orders.Order:
    return {
        "account": f"a{rng.randrange(1000)}",
        "currency": "EUR",
        "amount": rng.randrange(5000),
        "memo": rng.randbytes(110).hex(),
    }


def _rate(call: _Call, app: object, rng: random.Random, seconds: float) -> float:
    """Repeat the call for that many seconds, but at least once, and return the calls a second."""
    count = 0
    begin = time.perf_counter()
    while (elapsed := time.perf_counter() - begin) < seconds or not count:
        call(app, rng)
        count += 1
    return count / elapsed
