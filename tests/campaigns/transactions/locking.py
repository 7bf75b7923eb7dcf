"""Clients that compete for one lock and check its holders, for lock_scenario.py and for the soak campaign.

A holder reads a counter, and writes the next value under `held.check` alone. So only the lock keeps two
holders from writing the same value. While there are faults, the clients add their own: a waiter freezes or
is cancelled, an acknowledgement is late, or a holder writes after its lease.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random

from neumann.client import Held, Put, Store
from neumann.errors import (
    ConditionFailed,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    Paused,
    StorageFailed,
    Unavailable,
)
from tests.client.intercepting import intercept
from tests.sim.cancelling import cancel_at

NAME = "contended"
EVENTS = (
    *("holders", "cancelled", "lock timeouts", "fenced writes"),
    *("frozen waiters", "late acknowledgements"),
)
"""What the clients count."""

_TABLE = "under_lock"
_TTL_S = 1.0
_FAULT_SHARE = 0.06
"""The probability of each of a client's own faults, whenever it is possible."""
_DELAY_S_MAX = 2.5 * _TTL_S
_OUTAGES = (Unavailable, OutcomeUnknown, Paused, StorageFailed)


class Locking:
    """Runs the clients of one lock, all on one event loop.

    Attributes:
        violations: What the holders have seen that a lock must prevent.
    """

    def __init__(self, random: Random, counts: Counter[str]) -> None:
        self.violations: list[str] = []
        self._random = random
        self._counts = counts
        self._holder: Held | None = None  # the one whose block is running
        self._last_number = 0
        self._acknowledged: set[int] = set()  # the values of the counter

    async def run(self, db: Store, is_over: Callable[[], bool]) -> None:
        """Take the lock again and again, with faults, until `is_over()`."""
        random = self._random
        intercept(db, "turn", partial(self._delay_response, "frozen waiters"))
        for method in ("commit", "commit_urgently"):
            intercept(db, method, partial(self._delay_response, "late acknowledgements"))

        async with asyncio.TaskGroup() as writes:
            while not is_over():
                holding = self._hold(db, writes, wait_s=random.choice((0, 0.3, 5.0, 5.0)))
                if random.random() < 2 * _FAULT_SHARE:
                    is_late = random.random() < 0.5
                    was_cancelled = await cancel_at(holding, random.randrange(8), is_late=is_late)
                    self._counts["cancelled"] += was_cancelled
                else:
                    await holding
                await asyncio.sleep(random.uniform(0.0, 0.1))

    async def _hold(self, db: Store, writes: asyncio.TaskGroup, wait_s: float) -> None:
        """Wait for the lock, and increment the counter under it."""
        self._counts["operations"] += 1
        try:
            async with db.lock(NAME, ttl=_TTL_S, wait_s=wait_s) as held:
                self._enter(held)
                try:
                    await self._increment(db, writes, held)
                finally:
                    self._holder = None
        except LockTimeout:
            self._counts["lock timeouts"] += 1
        except (LockLost, *_OUTAGES):
            pass

    def _enter(self, held: Held) -> None:
        self._counts["holders"] += 1
        if self._holder is not None:
            self.violations.append(f"two holders: {self._holder} and {held}")
        if held.number <= self._last_number:
            self.violations.append(f"the number of {held} is not above the earlier {self._last_number}")
        self._holder = held
        self._last_number = held.number

    async def _increment(self, db: Store, writes: asyncio.TaskGroup, held: Held) -> None:
        row = await db.get(_TABLE, "counter")
        writing = writes.create_task(self._write(db, held, row.value + 1 if row else 1))
        # The write may outlast the block, like that of a thread which has not noticed the loss of its lock.
        await asyncio.wait([writing], timeout=0.2)

    async def _write(self, db: Store, held: Held, value: int) -> None:
        if self._random.random() < _FAULT_SHARE:
            await asyncio.sleep(self._random.uniform(0.0, _DELAY_S_MAX))

        with suppress(*_OUTAGES):
            try:
                await db.batch([held.check, Put(_TABLE, "counter", value)])
            except ConditionFailed:
                self._counts["fenced writes"] += 1
                return

            if value in self._acknowledged:
                self.violations.append(f"two holders wrote the value {value}, the second as {held}")
            self._acknowledged.add(value)

    async def _delay_response(self, event: str, real, *arguments):
        response = await real(*arguments)
        if self._random.random() < _FAULT_SHARE:
            self._counts[event] += 1
            await asyncio.sleep(self._random.uniform(0.0, _DELAY_S_MAX))
        return response
