"""An embedded store with one caller, in-process and with shared=True, beside sqlite3."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import shutil
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path

import neumann
import neumann.sync
from bench.harness.measured import Measured, Round, tell
from bench.harness.stage import OURS, THEIRS, Stage

_ROWS, _CONCURRENT = 20_000, 5000
_VALUE = {"text": "x" * 88}  # 100 bytes as JSON
_CALLS = 50
"""Between two looks at the clock."""


def measure(stage: Stage) -> Measured:
    """sqlite3 runs in WAL mode with synchronous=FULL, commits each put, and stores the same values as JSON.
    It has no concurrent puts, so 5,000 of ours are compared with its single ones. Gets read random rows out
    of 20,000. Each figure of ours is measured directly after sqlite3's, because the speed of the machine
    changes.
    """
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        root = stage.root / f"embedded-{number}"
        root.mkdir()
        with closing(_Sqlite(root / "sqlite", stage.seconds / 5)) as peer:
            for prefix, shared in (("", False), ("shared_", True)):
                asyncio.run(_measure_async(root / f"{prefix}async", shared, peer, prefix))
                _measure_sync(root / f"{prefix}sync", shared, peer, prefix)
        rounds.append({OURS: peer.ours, THEIRS: peer.theirs})
        tell("embedded", number, stage.rounds, {OURS: peer.ours})
        shutil.rmtree(root)
    meaning = "async puts against sqlite3"
    return Measured("embedded", meaning, tuple(rounds), lambda one: one[OURS]["async_put_ratio"], "sqlite3")


class _Sqlite:
    """The peer, and the figures of one round."""

    def __init__(self, path: Path, seconds: float) -> None:
        self.seconds = seconds
        self.ours: dict[str, float] = {}
        self.theirs: dict[str, float] = {}
        self._db = sqlite3.connect(path, isolation_level=None)
        self._db.execute("PRAGMA journal_mode=WAL")
        self._db.execute("PRAGMA synchronous=FULL")
        self._db.execute("CREATE TABLE t (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
        self._db.execute("BEGIN")
        for number in range(_ROWS):
            self.put(_key(number))
        self._db.execute("COMMIT")

    def put(self, key: str) -> None:
        self._db.execute("INSERT OR REPLACE INTO t VALUES (?, ?)", (key, json.dumps(_VALUE)))

    def get(self, key: str) -> object:
        return json.loads(self._db.execute("SELECT value FROM t WHERE key = ?", (key,)).fetchone()[0])

    def rate(self, name: str) -> float:
        """Measure the counterpart of our figure."""
        kind = "get" if name.endswith("get") else "put"
        self.theirs[f"{kind}s_per_s"] = rate = _rate(getattr(self, kind), self.seconds)
        return rate

    def record(self, name: str, theirs: float, ours: float) -> None:
        self.ours |= {f"{name}s_per_s": ours, f"{name}_ratio": ours / theirs}

    def close(self) -> None:
        self._db.close()


async def _measure_async(path: Path, shared: bool, peer: _Sqlite, prefix: str) -> None:
    async with neumann.open(path, shared=shared) as db:
        for batch in _batches():
            await db.batch(batch)

        async def put_many(_: str) -> None:
            await asyncio.gather(*(db.put("t", key, _VALUE) for key in itertools.islice(keys, _CONCURRENT)))

        keys = _keys()
        calls: dict[str, tuple[Callable[[str], Awaitable[object]], int, int]] = {
            "async_put": (lambda key: db.put("t", key, _VALUE), _CALLS, 1),
            "async_get": (lambda key: db.get("t", key), _CALLS, 1),
            "concurrent_put": (put_many, 1, _CONCURRENT),
        }
        for name, (call, step, weight) in calls.items():
            theirs = peer.rate(name)
            count, start = 0, time.perf_counter()
            while (seconds := time.perf_counter() - start) < peer.seconds:
                for key in itertools.islice(keys, step):
                    await call(key)
                count += step * weight
            peer.record(prefix + name, theirs, count / seconds)


def _measure_sync(path: Path, shared: bool, peer: _Sqlite, prefix: str) -> None:
    with neumann.sync.open(path, shared=shared) as db:
        for batch in _batches():
            db.batch(batch)
        calls: dict[str, Callable[[str], object]] = {
            "sync_put": lambda key: db.put("t", key, _VALUE),
            "sync_get": lambda key: db.get("t", key),
        }
        for name, call in calls.items():
            theirs = peer.rate(name)
            peer.record(prefix + name, theirs, _rate(call, peer.seconds))


def _rate(call: Callable[[str], object], seconds_min: float) -> float:
    keys = _keys()
    count, start = 0, time.perf_counter()
    while (seconds := time.perf_counter() - start) < seconds_min:
        for key in itertools.islice(keys, _CALLS):
            call(key)
        count += _CALLS
    return count / seconds


def _key(number: int) -> str:
    return f"key{number:07}"


def _keys() -> Iterator[str]:
    """All keys in a random order, again and again."""
    return itertools.cycle([_key(number) for number in random.Random(0).sample(range(_ROWS), _ROWS)])


def _batches() -> Iterator[list[neumann.Put]]:
    for start in range(0, _ROWS, 1000):
        yield [neumann.Put("t", _key(number), _VALUE) for number in range(start, start + 1000)]
