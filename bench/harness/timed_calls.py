"""Times the calls of the benchmark `single_calls`: `python -m bench.harness.timed_calls DIRECTORY`.

It runs on the release that PYTHONPATH names, as do its server and its commands, and prints its figures as
JSON. DIRECTORY must not exist yet.
"""

import asyncio
import json
import random
import resource
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import batched
from pathlib import Path

import neumann
import neumann.sync
from bench.harness import orders
from tests.support.cluster import Cluster

_BATCH_ROWS = 1000
_HOUR_S = 3600
_CANCELS = 25
_COMMAND_RUNS = 5
_COMMANDS = {
    "get": ("get", "cities", "berlin"),
    "query": ("query", "SELECT country FROM cities"),
    "export": ("export", "cities"),
}
_ORDERS = 20_000
_CACHE_BYTES = 256 * 1024
_TURNS = 10
_GETS_PER_TURN = 1000


def _cpu_ms(call: Callable[[], object], expected: object) -> float:
    """Return the CPU time of a call in all threads, and check its result."""
    begun_s = time.process_time()
    result = call()
    used_s = time.process_time() - begun_s
    assert result == expected
    return used_s * 1000


def _time_cancels(directory: Path, jobs: int) -> dict[str, float]:
    """Cancel jobs all over a queue of that length, and then each a second time."""
    with neumann.sync.open(directory) as db:
        queue = db.queue("reminders")

        def schedule(numbers: tuple[int, ...]) -> list[str]:
            return db.transact(
                lambda tx: [tx.queue(queue.name).put({"user": n}, _HOUR_S + n) for n in numbers]
            )

        job_ids = [
            job_id for part in batched(range(jobs), _BATCH_ROWS, strict=False) for job_id in schedule(part)
        ]
        chosen = range(0, jobs, jobs // _CANCELS)

        found_ms = []
        for number in chosen:
            found_ms.append(_cpu_ms(partial(queue.cancel, job_ids[number]), expected=True))
            schedule((number,))  # The queue keeps its length.
        gone_ms = [_cpu_ms(partial(queue.cancel, job_ids[number]), expected=False) for number in chosen]

    return {
        f"cancel_{jobs}_ms": statistics.median(found_ms),
        f"cancel_gone_{jobs}_ms": statistics.median(gone_ms),
    }


def _children_cpu_ms() -> float:
    """Return the CPU time of the children that have ended, which excludes a running server."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (used.ru_utime + used.ru_stime) * 1000


def _time_commands(root: Path) -> dict[str, float]:
    """Run the commands in turn against a server that has one row."""
    times_ms: dict[str, list[float]] = {name: [] for name in _COMMANDS}
    with Cluster(root, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        member = cluster["n1"]
        member.must_request("PUT", "/kv/cities/berlin", {"country": "DE"})

        for _ in range(1 + _COMMAND_RUNS):
            for name, words in _COMMANDS.items():
                before_ms = _children_cpu_ms()
                printed = member.must_admin(*words)
                times_ms[name].append(_children_cpu_ms() - before_ms)
                assert "DE" in printed

    # The first run may compile modules.
    return {f"command_{name}_ms": statistics.median(runs[1:]) for name, runs in times_ms.items()}


def _fill_table_files(directory: Path) -> None:
    with neumann.sync.open(directory) as db:
        for numbers in batched(range(_ORDERS), _BATCH_ROWS, strict=False):
            db.batch([neumann.Put("orders", orders.key(n), orders.order(n)) for n in numbers])
        db.snapshot()


def _sync_gets_us(db: neumann.sync.Store, keys: list[str]) -> float:
    begun_s = time.process_time()
    for key in keys:
        assert db.get("orders", key)
    return (time.process_time() - begun_s) / len(keys) * 1e6


async def _async_gets_us(db: neumann.Store, keys: list[str]) -> float:
    begun_s = time.process_time()
    for key in keys:
        assert await db.get("orders", key)
    return (time.process_time() - begun_s) / len(keys) * 1e6


def _time_gets(root: Path) -> dict[str, float]:
    """Let a sync and an async store with the same rows take turns. The first turn loads the filters."""
    for name in ("sync", "async"):
        _fill_table_files(root / name)
    rng = random.Random(0)
    turns = [[orders.key(rng.randrange(_ORDERS)) for _ in range(_GETS_PER_TURN)] for _ in range(1 + _TURNS)]
    sync_us, async_us = [], []

    async def take_turns(sync_db: neumann.sync.Store) -> None:
        async with neumann.open(root / "async", cache_bytes_max=_CACHE_BYTES) as async_db:
            for keys in turns:
                sync_us.append(await asyncio.to_thread(_sync_gets_us, sync_db, keys))
                async_us.append(await _async_gets_us(async_db, keys))

    with neumann.sync.open(root / "sync", cache_bytes_max=_CACHE_BYTES) as db:
        asyncio.run(take_turns(db))
    return {"get_sync_us": statistics.median(sync_us[1:]), "get_async_us": statistics.median(async_us[1:])}


def _measure(root: Path) -> dict[str, float]:
    root.mkdir(parents=True)
    return {
        **_time_cancels(root / "few-jobs", 50),
        **_time_cancels(root / "many-jobs", 5000),
        **_time_commands(root / "server"),
        **_time_gets(root),
    }


if __name__ == "__main__":
    print(json.dumps(_measure(Path(sys.argv[1]).resolve())))
