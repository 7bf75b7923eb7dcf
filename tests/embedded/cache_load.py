"""The load that each worker of test_cache_linearizability.py runs. It also runs on release 0.3.0."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from neumann.errors import NeumannError, OutcomeUnknown

KEYS = "abc"
_BURST, _REST_S = 5, 0.01
_KINDS, _WEIGHTS = ("get", "put", "delete"), (96, 3, 1)
_RACING_WRITES = 3


class Load:
    """Reads and writes from `loops` threads, or from as many tasks with `async_store`.

    `history` has (kind, key, invoked_ns, value, ended_ns, outcome, revision) for each call."""

    def __init__(self, name, db, loops, async_store=None):
        self.history, self._writing, self._may_write = [], [], False
        self._name, self._db, self._loops, self._async_store = name, db, loops, async_store
        self._numbers, self._events, self._threads = itertools.count(), [], []
        self._is_running = False
        with contextlib.suppress(ImportError):  # release 0.3.0 has no cache
            self._count_hits()

    def _count_hits(self):
        from neumann.client.row_cache import MISS, RowCache

        find, expect = RowCache.find, RowCache.expect
        requested = set()

        def counting(*arguments):
            if (version := find(*arguments)) is not MISS:
                self._events.append("hits")
                if version is not None and version[1] not in requested:
                    self._events.append("own_hits")  # Only a write can have cached this revision.
            return version

        def noting(*arguments):
            keep = expect(*arguments)

            def note(version):
                requested.add(version and version[1])
                return keep(version)

            return note

        RowCache.find, RowCache.expect = counting, noting

    def counts(self):
        return Counter(self._events.copy())

    def begin_writes(self):
        self._may_write = True

    def end_writes(self):
        self._may_write = False
        while self._writing:
            time.sleep(_REST_S)

    def start(self):
        """Open the store, also again: the same object must not keep rows from before."""
        self._db.__enter__()
        self._is_running = True
        targets = [self._run_thread] * self._loops
        if self._async_store is not None:
            targets = [lambda: asyncio.run(self._run_tasks())]
        self._threads = [threading.Thread(target=target, daemon=True) for target in targets]
        for thread in self._threads:
            thread.start()

    def pause(self):
        self._is_running = False
        for thread in self._threads:
            thread.join()

    def stop(self):
        self.pause()
        self._db.close()

    def put_expiring(self, key, seconds):
        """Return when the row has expired. The node's delete has an unknown time and revision."""
        self.history.append(["delete", key, time.monotonic_ns(), "", 0, "unknown", 0])
        with self._recorded("put", key) as (arguments, results):
            results.append(self._db.put(*arguments, expires_in=seconds))
        while self._read_uncached(key) != [None]:
            time.sleep(_REST_S)

    def _read_uncached(self, key):
        """Return a list with the row or None. It is empty after an error."""
        with self._recorded("get", key) as (_, results):
            results.append(next(self._db.scan("t", prefix=key), None))
        return results

    def race(self, key):
        """Write one row several times at once, so that the writes share a frame. Each is then read back."""

        def from_thread():
            for kind in ("put", "get"):
                with self._recorded(kind, key) as (arguments, results):
                    results.append(getattr(self._db, kind)(*arguments))

        async def from_task():
            with self._recorded("put", key) as (arguments, results):
                results.append(await self._async_store.put(*arguments))
            # This blocks the loop, so it sees the frame's last write before that task can cache it.
            self._read_uncached(key)
            with self._recorded("get", key) as (arguments, results):
                results.append(await self._async_store.get(*arguments))

        async def from_tasks():
            await asyncio.gather(*(from_task() for _ in range(_RACING_WRITES)))

        if self._async_store is not None:
            asyncio.run_coroutine_threadsafe(from_tasks(), self._loop).result()
            return
        with ThreadPoolExecutor(_RACING_WRITES) as threads:
            for done in [threads.submit(from_thread) for _ in range(_RACING_WRITES)]:
                done.result()

    def put_if_absent(self, key):
        """Try to create a row that exists. The refused value must never be read."""
        with self._recorded("put", key) as (arguments, results):
            if self._async_store is None:
                results.append(self._db.put(*arguments, if_absent=True))
            else:
                put = self._async_store.put(*arguments, if_absent=True)
                results.append(asyncio.run_coroutine_threadsafe(put, self._loop).result())

    def _run_thread(self):
        while self._is_running:
            for kind, key in self._burst():
                with self._recorded(kind, key) as (arguments, results):
                    results.append(getattr(self._db, kind)(*arguments))
            time.sleep(_REST_S)

    async def _run_tasks(self):
        self._loop = asyncio.get_running_loop()
        async with self._async_store:
            await asyncio.gather(*(self._run_task() for _ in range(self._loops)))

    async def _run_task(self):
        while self._is_running:
            for kind, key in self._burst():
                with self._recorded(kind, key) as (arguments, results):
                    results.append(await getattr(self._async_store, kind)(*arguments))
            await asyncio.sleep(_REST_S)

    def _burst(self):
        for kind in random.choices(_KINDS, _WEIGHTS, k=_BURST):
            if kind == "get" or not self._may_write:
                yield "get", random.choice(KEYS)
                continue
            self._writing.append(kind)
            if self._may_write:  # again, because `end_writes` may not have seen it
                yield kind, (key := random.choice(KEYS))
                yield "get", key  # The write has just replaced the cached row.
            self._writing.pop()

    @contextlib.contextmanager
    def _recorded(self, kind, key):
        value = f"{self._name}-{next(self._numbers)}" if kind == "put" else ""
        outcome, revision, results = "ok", 0, []
        invoked_ns = time.monotonic_ns()
        try:
            yield ("t", key, value) if value else ("t", key), results
        except NeumannError as error:
            outcome = "unknown" if isinstance(error, OutcomeUnknown) else "refused"
        ended_ns = time.monotonic_ns()
        if outcome == "ok" and kind != "get":
            revision = results[0]
        elif outcome == "ok" and results[0] is not None:
            value, revision = results[0].value, results[0].revision
        self.history.append([kind, key, invoked_ns, value, ended_ns, outcome, revision])
        self._events.append("errors" if outcome != "ok" else "reads" if kind == "get" else "writes")
