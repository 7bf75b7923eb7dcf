"""Job queues: `async with db.queue("mail").take() as job: ...`.

Jobs wait in one range, ordered by due time. A worker claims one with a batch that moves it out of the range,
writes an expiring lease, and leaves a timer in the range. A worker that finds a due timer checks on that
delivery, and returns the job if its lease has expired. So client clocks decide when a job is due, but only
the cluster decides who has it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import Any
from weakref import WeakValueDictionary

from neumann.client import arguments
from neumann.client.jobs import DUE, ERROR_BYTES_MAX, FAILED, LEASES, TAKEN, Enqueuing, Job, queue_name
from neumann.client.locks import TTL_S_MIN, Lock
from neumann.client.rows import Check, Delete, Operation, Put, Row, batch_of
from neumann.client.turn import Turn
from neumann.client.watch import WATCH_S
from neumann.errors import BadInput, Compacted, ConditionFailed, LockLost, NeumannError, QueueTimeout
from neumann.format.command import EXPIRES_S_MAX, check_expiry, pack_value, unpack_value
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key, split_key

log = logging.getLogger(__name__)

_BACKOFF_S_MAX = 3600.0
_CANCELLED_S = 0.5
"""How long a cancelled block waits for the return of its job, which then continues in the background."""


class Queues(Enqueuing):
    """A store with job queues."""

    def queue(self, name: str) -> Queue:
        """The job queue with this name. It needs no setup."""
        return Queue(self, name)

    @cached_property
    def _heads(self) -> WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], _Head]:
        return WeakValueDictionary()


class Queue:
    """Jobs that are delivered at least once, oldest due first; `Store.queue` returns it."""

    def __init__(self, store: Queues, name: str) -> None:
        self._store, self.name = store, queue_name(name)

    async def put(self, value: Any, delay_s: float = 0) -> str:
        """Add a job that is due after `delay_s` seconds; returns its id."""
        job_id, row = self._store._new_job(self.name, value, delay_s)
        await self._store.put(row.table, row.key, row.value)
        return job_id

    @asynccontextmanager
    async def take(
        self, lease_s: float = 30, wait_s: float | None = None, *, attempts_max: int = 5, backoff_s: float = 1
    ) -> AsyncIterator[Job]:
        """Wait for a job, and renew its lease while the block runs. QueueTimeout after `wait_s` seconds.

        The job is done when the block ends; LockLost if the lease was lost. After an exception or a lost
        lease it is due again in `backoff_s`, which doubles each time. After `attempts_max` it is `failed`."""
        delivery = Delivery(self, lease_s, wait_s, attempts_max, backoff_s)
        try:
            yield await delivery.begin()
        except BaseException as error:
            if not delivery.is_inherited:
                await delivery.end(error)
            raise
        if not delivery.is_inherited:
            await delivery.end(None)

    async def failed(self) -> AsyncIterator[Job]:
        """The jobs that have used up their attempts."""
        async for row in self._store.scan(FAILED, prefix=key(self.name)):
            yield Job(self.name, split_key(row.key)[1], **row.value)

    async def retry(self, job_id: str) -> None:
        """Make a failed job due now, with all its attempts. ConditionFailed if there is no such job."""
        row = await self._failed(job_id)
        _, put = self._store._new_job(self.name, row.value["value"], 0, job_id)
        await self._store.batch([Delete(FAILED, row.key, row.revision), put])

    async def discard(self, job_id: str) -> None:
        """Delete a failed job. ConditionFailed if there is no such job."""
        row = await self._failed(job_id)
        await self._store.delete(FAILED, row.key, if_revision=row.revision)

    async def _failed(self, job_id: str) -> Row:
        if row := await self._store.get(FAILED, key(self.name, arguments.text("job_id", job_id))):
            return row
        message = f"the queue {self.name!r} has no failed job {job_id!r}"
        raise ConditionFailed(message, detail={"queue": self.name, "job": job_id})


class _Head:
    """The first rows of a queue. The workers of one event loop share a scan, and so never collide."""

    def __init__(self, store: Queues, name: str) -> None:
        self._store, self._prefix = store, key(name)
        self._turn = Turn()
        self._rows: deque[Row] = deque()
        self._scans = self._seekers = 0
        self._has_all = self._has_skipped = False
        self.busy: set[str] = set()

    async def first(self) -> tuple[Row | None, float]:
        """A due row, which is now `busy`. Otherwise None, and the time at which the next one is due."""
        scans, self._seekers = self._scans, self._seekers + 1
        try:
            async with self._turn:
                while self._scans == scans or not (self._rows or self._has_all):  # none since this call
                    await self._scan()
                due_ns = split_key(self._rows[0].key)[1] if self._rows else math.inf
                if due_ns > (now_ns := self._store._now_ns()):
                    # A busy row stays due if its claim is cancelled, and no change would show that.
                    return None, min(due_ns, now_ns + NS_PER_S) if self._has_skipped else due_ns
                self.busy.add(self._rows[0].key)
                return self._rows.popleft(), due_ns
        finally:
            self._seekers -= 1

    async def _scan(self) -> None:
        self._rows, self._has_all, self._scans = deque(), False, self._scans + 1
        busy, limit = set(self.busy), len(self.busy) + self._seekers
        rows = [row async for row in self._store.scan(DUE, prefix=self._prefix, limit=limit)]
        self._rows, self._has_all = deque(row for row in rows if row.key not in busy), len(rows) < limit
        self._has_skipped = len(self._rows) < len(rows)

    async def wait(self, since: int, until_ns: float, deadline_s: float) -> None:
        """Until that time, or until a row that was written after that index is due. The deadline is in the
        event loop's time, which does not jump."""
        now_s, now_ns = asyncio.get_running_loop().time, self._store._now_ns
        with suppress(Compacted):
            while (left_s := min((until_ns - now_ns()) / NS_PER_S, deadline_s - now_s())) > 0:
                changes, since = await self._store._changes(DUE, self._prefix, since, min(left_s, WATCH_S))
                until_ns = min([until_ns, *(split_key(one[0])[1] for one in changes if one[1] is not None)])


class Delivery(Lock):
    """One `take`: `begin`, then `end`. Its lease is renewed as that of a lock."""

    _table = LEASES

    def __init__(
        self, queue: Queue, lease_s: float, wait_s: float | None, attempts_max: int, backoff_s: float
    ) -> None:
        if not TTL_S_MIN <= arguments.seconds("lease_s", lease_s) <= EXPIRES_S_MAX:
            raise BadInput(f"lease_s must be from {TTL_S_MIN:g} to {EXPIRES_S_MAX}, not {lease_s:g}")
        if (arguments.count("attempts_max", attempts_max) or 0) < 1:
            raise BadInput(f"attempts_max must be 1 or more, not {attempts_max}")
        super().__init__(queue._store, queue.name, lease_s, wait_s)
        backoff_s = arguments.seconds("backoff_s", backoff_s, may_be_zero=True)
        self._policy = {"attempts_max": attempts_max, "backoff_s": backoff_s}
        self._db, self._queue = queue._store, queue.name
        self._job: Job | None = None
        self._taken: dict[str, Any] = {}

    async def begin(self) -> Job:
        """Wait for a job and claim it. The deadline never interrupts a claim: that wastes an attempt."""
        db, loop = self._db, asyncio.get_running_loop()
        check_expiry(await db._feature_level())
        head = db._heads.setdefault((loop, self._queue), _Head(db, self._queue))
        deadline_s, since = loop.time() + (math.inf if self._wait_s is None else self._wait_s), None
        while True:
            row, due_ns = await head.first()
            if row is not None:
                try:
                    with suppress(ConditionFailed):  # another worker was faster
                        if "value" not in row.value:
                            await self._check_on(row)
                        elif job := await self._claim(row):
                            return job
                finally:
                    head.busy.discard(row.key)
            elif loop.time() >= deadline_s:
                message = f"the queue {self._queue!r} had no due job within {self._wait_s:g} s"
                raise QueueTimeout(message, detail={"queue": self._queue})
            elif since is None:
                since = await db.index()  # a busy worker saves this request, and an idle one scans again
            else:
                await head.wait(since, due_ns, deadline_s)
                since = None

    async def _claim(self, row: Row) -> Job | None:
        loop = asyncio.get_running_loop()
        row.value.pop("padding", None)
        job = Job(self._queue, split_key(row.key)[2], **row.value)
        job.attempts += 1
        taken = row.value | self._policy | {"attempts": job.attempts}
        timer, sent_s = self._timer(job.id, self._ttl, self._ttl), loop.time()
        lease = Put(LEASES, job._key, job.attempts, expires_in=self._ttl)
        claim = Delete(DUE, row.key, row.revision), Put(TAKEN, job._key, taken), timer, lease
        claiming, job._timer = asyncio.create_task(self._commit(claim)), timer.key
        try:
            await asyncio.wait([claiming])  # a cancellation leaves it running
            self._name, self._number = job._key, claiming.result()
            self._extend(sent_s)
            if loop.time() >= self._expires_s - self._ttl / 2:  # the response was late
                await self._renew(loop.time() + self._ttl)
        except LockLost:
            return None
        except asyncio.CancelledError:
            undoing = self._db._background.spawn(self._undo(claiming, job, row))
            await asyncio.wait([undoing], timeout=_CANCELLED_S)
            raise
        job._lease, job._is_valid = self._number, self._is_valid
        job.value = unpack_value(pack_value(job.value))  # the block may change it, but not for a retry
        self._job, self._taken, self._renewing = job, taken, asyncio.create_task(self._keep_alive())
        return job

    async def _undo(self, claiming: asyncio.Task[int], job: Job, row: Row) -> None:
        """Put back a job that no block has seen, with its attempts. If that fails, its timer returns it."""
        job._lease = await claiming
        await self._commit([*job._removal(), Put(DUE, row.key, row.value)])

    async def _check_on(self, timer: Row) -> None:
        """Drop the timer of a finished delivery, postpone that of a running one, or return the job."""
        _, due_ns, job_id, _ = split_key(timer.key)
        name, lease_s = key(self._queue, job_id), timer.value["lease_s"]
        operations: list[Operation] = [Delete(DUE, timer.key, timer.revision)]
        if taken := await self._db.get(TAKEN, name):
            if await self._db.get(LEASES, name):
                operations.append(self._timer(job_id, lease_s / 4, lease_s))
            else:
                operations += [Check(LEASES, name, if_absent=True), Delete(TAKEN, name, taken.revision)]
                operations.append(self._returned(job_id, taken.value, "its lease expired", due_ns))
        await self._commit(operations)

    async def end(self, error: BaseException | None) -> None:
        """Finish the job, or return it after an error. If that fails, it returns when its lease expires."""
        if self._renewing is None or (job := self._job) is None:
            return
        self._renewing.cancel()
        self._renewing = None
        if job._is_done:
            return
        if error is not None:
            returning = self._db._background.spawn(self._return(job, error))
            await asyncio.wait(
                [returning], timeout=self._ttl if isinstance(error, Exception) else _CANCELLED_S
            )
            return
        try:
            await self._commit(job._removal())
        except ConditionFailed:
            raise job._lost() from None

    async def _return(self, job: Job, error: BaseException) -> None:
        returned = self._returned(job.id, self._taken, repr(error), self._db._now_ns())
        try:
            await self._commit([*job._removal(), returned])
        except ConditionFailed:
            pass  # a transaction has completed it, or its timer returns it
        except NeumannError as failure:
            log.warning(
                "job %s of the queue %r returns when its lease expires: %s", job.id, job.queue, failure
            )

    def _returned(self, job_id: str, taken: dict[str, Any], error: str, failed_ns: int) -> Put:
        error = error.encode(errors="backslashreplace")[:ERROR_BYTES_MAX].decode(errors="ignore")
        value = {"value": taken["value"], "attempts": taken["attempts"], "error": error}
        if taken["attempts"] >= taken["attempts_max"]:
            return Put(FAILED, key(self._queue, job_id), value)
        backoff_s = min(taken["backoff_s"] * 2 ** min(taken["attempts"] - 1, 64), _BACKOFF_S_MAX)
        return Put(DUE, key(self._queue, failed_ns + round(backoff_s * NS_PER_S), job_id), value)

    def _timer(self, job_id: str, delay_s: float, lease_s: float) -> Put:
        due_ns = self._db._now_ns() + round(delay_s * NS_PER_S)
        return Put(DUE, key(self._queue, due_ns, job_id, "timer"), {"lease_s": lease_s})

    async def _commit(self, operations: Sequence[Operation]) -> int:
        await self._db._await_watches()
        return await self._db._commit(batch_of(operations))  # `batch` would read rows to explain a conflict
