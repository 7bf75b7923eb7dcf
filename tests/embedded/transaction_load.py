"""The transactions that each worker of test_cache_serializability.py runs."""

import asyncio
import itertools
import math
import threading
import time
from contextlib import contextmanager
from random import Random

import neumann
from neumann.errors import OutcomeUnknown
from tests.campaigns.history.serial import Call

KEYS = "abcd"
ROWS = "rows"
COMMITS = "commits"
"""Each transaction that writes also adds a row here. Its revision is the transaction's index in the log."""


class Load:
    """Runs transactions in a thread until `stop`. `counts` has the number of readers and of writers."""

    def __init__(self, name, db, directory):
        self.counts = {"readers": 0, "writers": 0}
        self.write_share = 0
        self._calls = []
        self._random = Random(name)
        self._names = (f"{name}-{number}" for number in itertools.count())
        self._is_running = True
        if name.startswith("async"):
            self._thread = threading.Thread(target=lambda: asyncio.run(self._run_async(directory)))
        else:
            self._thread = threading.Thread(target=self._run_sync, args=[db])
        self._thread.start()

    def stop(self):
        """Return the history."""
        assert self._thread.is_alive()
        self._is_running = False
        self._thread.join()
        return self._calls

    def _run_sync(self, db):
        def function(tx):
            for key in call.reads:
                row = tx.get(ROWS, key)
                call.reads[key] = row and row.value
                time.sleep(self._pause_s())
            _write(tx, call)

        while self._is_running:
            with self._recorded() as call:
                db.transact(function)

    async def _run_async(self, directory):
        async def function(tx):
            for key in call.reads:
                row = await tx.get(ROWS, key)
                call.reads[key] = row and row.value
                await asyncio.sleep(self._pause_s())
            _write(tx, call)

        async with neumann.open(directory, shared=True, timeout_s=60) as db:
            while self._is_running:
                with self._recorded() as call:
                    await db.transact(function)

    def _pause_s(self):
        """Some pauses are long enough for another process to commit between two reads."""
        return self._random.choice((0, 0, 0, 0.004))

    @contextmanager
    def _recorded(self):
        random = self._random
        name = next(self._names)
        reads = dict.fromkeys(random.sample(KEYS, random.randint(1, len(KEYS))))
        writes = {}
        if random.random() < self.write_share:
            writes = {key: random.choice((name, name, None)) for key in random.sample(KEYS, 2)}
        call = Call(name, time.monotonic_ns(), math.inf, reads, writes)
        try:
            yield call
        except OutcomeUnknown:
            self._calls.append(call)
        else:
            self._calls.append(call._replace(ended_ns=time.monotonic_ns()))
            self.counts["writers" if writes else "readers"] += 1


def _write(tx, call):
    for key, value in call.writes.items():
        if value is None:
            tx.delete(ROWS, key)
        else:
            tx.put(ROWS, key, value)
    if call.writes:
        tx.put(COMMITS, call.name, True)
