"""The part of `shared` with transactions, counters and jobs: one process, beside sqlite3."""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from bench.harness import orders
from bench.harness.application import Application, NeumannApplication, SqliteApplication
from bench.harness.measured import Measured, tell
from bench.harness.stage import OURS, THEIRS, Stage

PART_OF = "shared"
_KEYS = [orders.key(number) for number in range(5000)]
_APPLICATIONS: dict[str, Callable[[Path], Application]] = {
    OURS: NeumannApplication,
    THEIRS: SqliteApplication,
}
_Call = Callable[[Application, random.Random], object]
_WORKLOADS: dict[str, tuple[str, _Call]] = {
    # The reads come first, while every row is still cached.
    "get": ("get", lambda app, rng: app.get(rng.choice(_KEYS))),
    "typed_get": ("typed get", lambda app, rng: app.get_typed(rng.choice(_KEYS))),
    "get_many_3": ("get_many of 3", lambda app, rng: app.get_many(rng.sample(_KEYS, 3))),
    "get_many_100": ("get_many of 100", lambda app, rng: app.get_many(rng.sample(_KEYS, 100))),
    "count": ("SQL count of 5,000 rows", lambda app, rng: app.count()),
    "read_5": ("transaction that reads 5 rows", lambda app, rng: app.read_together(rng.sample(_KEYS, 5))),
    "change_2": (
        "transaction that changes 2 rows",
        lambda app, rng: app.change_together(rng.sample(_KEYS, 2)),
    ),
    "change_100": (
        "transaction that changes 100 rows",
        lambda app, rng: app.change_together(rng.sample(_KEYS, 100)),
    ),
    "put": ("put", lambda app, rng: app.put(rng.choice(_KEYS), _invoice(rng))),
    "increment": ("increment with an expiry", lambda app, rng: app.increment()),
    "job": ("job: put, take and finish", lambda app, rng: app.add_and_run_job()),
    "job_put": ("job: put", lambda app, rng: app.add_job()),
}
MEANINGS = {f"calls_{name}_ratio": f"against sqlite3, {text}" for name, (text, _) in _WORKLOADS.items()}


def measure(stage: Stage) -> Measured:
    """The sides take turns, and each workload finishes all its rounds before the next begins."""
    rng = random.Random(1)
    rows = {key: _invoice(rng) for key in _KEYS}
    rounds: list[dict[str, dict[str, float]]] = [{} for _ in range(stage.rounds)]
    with ExitStack() as running:
        apps = {}
        for side in stage.sides:
            directory = Path(tempfile.mkdtemp(dir=stage.root))
            app = apps[side] = running.enter_context(closing(_APPLICATIONS[side](directory)))
            app.put_all(rows)
            assert {key: app.get(key) for key in _KEYS} == rows
        for name, (_, call) in _WORKLOADS.items():
            for app in apps.values():
                _rate(call, app, rng, stage.warmup_s / 10)
            for number, figures in enumerate(rounds, 1):
                rates = {side: _rate(call, app, rng, stage.seconds / 20) for side, app in apps.items()}
                tell(f"shared_calls {name}", number, stage.rounds, {"": rates})
                for side, rate in rates.items():
                    figures.setdefault(side, {})[f"calls_{name}_per_s"] = rate
                if rates.keys() == {OURS, THEIRS}:
                    figures[OURS][f"calls_{name}_ratio"] = rates[OURS] / rates[THEIRS]
    return Measured.of_ratios("shared_calls", MEANINGS, rounds, "sqlite3")


def _invoice(rng: random.Random) -> orders.Order:
    return {
        "account": f"a{rng.randrange(1000)}",
        "currency": "EUR",
        "amount": rng.randrange(5000),
        "memo": rng.randbytes(110).hex(),
    }


def _rate(call: _Call, app: Application, rng: random.Random, seconds: float) -> float:
    count = 0
    begin = time.perf_counter()
    while (elapsed := time.perf_counter() - begin) < seconds or not count:
        call(app, rng)
        count += 1
    return count / elapsed
