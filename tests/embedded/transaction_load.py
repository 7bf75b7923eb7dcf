"""The random transactions that each worker process of test_cache_serializability.py runs and records.

A transaction reads some of the rows KEYS, and may then write or delete two. A written value is the unique
name of its transaction, so each read shows which transaction it has seen.
"""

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
    """Runs transactions in a thread until `stop`, with the async API if `name` begins with "async".

    Attributes:
        counts: How many read-only transactions ("readers") and writing ones ("writers") have committed.
        write_share: The probability that a transaction writes. The test sets it.
    """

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
        """Stop the load, and return a Call for each transaction."""
        assert self._thread.is_alive()
        self._is_running = False
        self._thread.join()
        return self._calls

    def _run_sync(self, db):
        def read_and_write(tx):
            for key in call.reads:
                row = tx.get(ROWS, key)
                call.reads[key] = row and row.value
                time.sleep(self._pause_s())
            _write(tx, call)

        while self._is_running:
            with self._recorded() as call:
                db.transact(read_and_write)

    async def _run_async(self, directory):
        async def read_and_write(tx):
            for key in call.reads:
                row = await tx.get(ROWS, key)
                call.reads[key] = row and row.value
                await asyncio.sleep(self._pause_s())
            _write(tx, call)

        async with neumann.open(directory, shared=True, timeout_s=60) as db:
            while self._is_running:
                with self._recorded() as call:
                    await db.transact(read_and_write)

    def _pause_s(self):
        """Some pauses are long enough for another process to commit between two reads."""
        return self._random.choice((0, 0, 0, 0.004))

    @contextmanager
    def _recorded(self):
        """Yield the Call of a new transaction, and record it. With an unknown outcome it never ends."""
        random = self._random
        name = next(self._names)
        # The transaction fills in the values that it reads. Among the writes, None means a delete.
        reads = dict.fromkeys(random.sample(KEYS, random.randint(1, len(KEYS))))
        writes = {}
        if random.random() < self.write_share:
            writes = {key: random.choice((name, name, None)) for key in random.sample(KEYS, 2)}
        call = Call(name, begun_ns=time.monotonic_ns(), ended_ns=math.inf, reads=reads, writes=writes)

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
