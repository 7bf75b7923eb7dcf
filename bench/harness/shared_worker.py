"""A worker process of `shared`: it opens one store, and runs workloads on it when its parent says so."""

from __future__ import annotations

import itertools
import multiprocessing
import random
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path

import uvloop

import neumann
from bench.harness import orders, shared_stores
from bench.harness.load import LoadFailed
from bench.harness.shared_stores import TABLE, TIMEOUT_S, Store

SYNC, ASYNC, SQLITE, DISKCACHE, VALKEY = "sync", "async", "sqlite3", "diskcache", "valkey"
STORES: dict[str, Callable[[Path], Store]] = {
    SYNC: shared_stores.Neumann,
    ASYNC: shared_stores.Neumann,  # only to fill it
    SQLITE: shared_stores.Sqlite,
    DISKCACHE: shared_stores.Diskcache,
    VALKEY: shared_stores.Valkey,
}
_SCAN_ROWS = 100
_KEYS_DRAWN = 100_003
"""No multiple of the length of the mix, so that its puts do not always meet the same keys."""


class Worker:
    """The parent's handle. The first result arrives when the worker has read and checked every row."""

    def __init__(self, side: str, directory: Path, rows: int, seed: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._side = side
        self._parent, child = context.Pipe()
        self._process = context.Process(target=_main, args=(child, side, directory, rows, seed))
        self._process.start()
        child.close()

    def start(self, workload: str, seconds: float) -> None:
        self._parent.send((workload, seconds))

    def result(self) -> float:
        """Wait for the end of the workload, and return its calls a second."""
        try:
            return float(self._parent.recv())
        except EOFError:
            raise LoadFailed(f"a worker of {self._side} failed; its traceback is above") from None

    def close(self) -> None:
        self._parent.close()
        self._process.join(TIMEOUT_S)
        self._process.kill()


def _main(parent: Connection, side: str, directory: Path, rows: int, seed: int) -> None:
    keys = [orders.key(number) for number in range(rows)]
    if side == ASYNC:
        uvloop.run(_serve_async(parent, directory, keys, seed))
        return
    with closing(STORES[side](directory)) as store:
        assert [store.get(key)["id"] for key in keys] == list(range(rows))
        if side != DISKCACHE:
            assert [key for key, _ in store.scan("", _SCAN_ROWS)] == sorted(keys)[:_SCAN_ROWS]
        workloads, drawn = _workloads(store, seed), _uniform(keys, seed)
        for workload, seconds in _requests(parent):
            calls, count, begin = workloads[workload], 0, time.perf_counter()
            while (elapsed := time.perf_counter() - begin) < seconds or not count:
                next(calls)(next(drawn))
                count += 1
            parent.send(count / elapsed)


async def _serve_async(parent: Connection, directory: Path, keys: list[str], seed: int) -> None:
    """Gets only. The loop is blocked between two requests, when it has nothing to do."""
    async with neumann.open(directory, shared=True, timeout_s=TIMEOUT_S) as db:
        for number, key in enumerate(keys):
            row = await db.get(TABLE, key)
            assert row is not None
            assert row.value["id"] == number
        drawn = _uniform(keys, seed)
        for _, seconds in _requests(parent):
            count, begin = 0, time.perf_counter()
            while (elapsed := time.perf_counter() - begin) < seconds or not count:
                await db.get(TABLE, next(drawn))
                count += 1
            parent.send(count / elapsed)


def _workloads(store: Store, seed: int) -> dict[str, Iterator[Callable[[str], object]]]:
    values = itertools.cycle([orders.order(number) for number in range(1000)])
    versions = itertools.count(seed << 24)

    def put(key: str) -> None:
        # Always a new value, because SQLite does not write a page that stays the same.
        store.put(key, {**next(values), "version": next(versions)})

    def update(key: str) -> None:
        store.update(key, lambda order: {**order, "version": order["version"] + 1})

    return {
        "get": itertools.repeat(store.get),
        "mix": itertools.cycle([*[store.get] * 19, put]),
        "put": itertools.repeat(put),
        "update": itertools.repeat(update),
        "scan": itertools.repeat(lambda key: store.scan(key, _SCAN_ROWS)),
    }


def _uniform(keys: list[str], seed: int) -> Iterator[str]:
    return itertools.cycle(random.Random(seed).choices(keys, k=_KEYS_DRAWN))


def _requests(parent: Connection) -> Iterator[tuple[str, float]]:
    """Report that the worker is ready, then yield (workload, seconds) until the parent closes the pipe."""
    parent.send(0.0)
    while True:
        try:
            yield parent.recv()
        except EOFError:
            return
