"""The delivery of a job to a worker. queue.py has the API, and jobs.py the rows.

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
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from neumann.client import arguments, reads
from neumann.client.jobs import DUE, ERROR_BYTES_MAX, FAILED, LEASES, TAKEN, Claim, DueKey, Job, lease_lost
from neumann.client.lease import CLEANUP_S, TTL_S_MIN, Lease
from neumann.client.lifetime import Lifetime, store_closed
from neumann.client.rows import Check, Delete, Operation, Put, Row, batch_of
from neumann.client.transport import Transport
from neumann.client.turn import Turn
from neumann.client.watch import newest_index, read_changes
from neumann.errors import BadInput, Compacted, ConditionFailed, NeumannError, QueueTimeout
from neumann.format.command import EXPIRES_S_MAX, check_expiry, pack_value, unpack_value
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key

log = logging.getLogger("neumann.client.queue")

_BACKOFF_S_MAX = 3600.0


class Delivery:
    """One `take`: `begin`, then `end`. `Lease` explains `handle`."""

    def __init__(
        self,
        transport: Transport,
        queue: str,
        lease_s: float,
        wait_s: float | None,
        attempts_max: int,
        backoff_s: float,
        handle: Lifetime | None = None,
    ) -> None:
        if not TTL_S_MIN <= arguments.seconds("lease_s", lease_s) <= EXPIRES_S_MAX:
            raise BadInput(f"lease_s must be from {TTL_S_MIN:g} to {EXPIRES_S_MAX}, not {lease_s:g}")
        if (arguments.count("attempts_max", attempts_max) or 0) < 1:
            raise BadInput(f"attempts_max must be 1 or more, not {attempts_max}")
        backoff_s = arguments.seconds("backoff_s", backoff_s, may_be_zero=True)
        self._transport = transport
        self._context = transport.context
        self._queue = queue
        self._lease_s = lease_s
        self._wait_s = math.inf if wait_s is None else arguments.seconds("wait_s", wait_s, may_be_zero=True)
        self._policy = {"attempts_max": attempts_max, "backoff_s": backoff_s}
        self._handle = handle
        self._job: Job | None = None
        self._taken: dict[str, Any] = {}

    async def begin(self) -> Job:
        """Wait for a job, claim it, and start renewing its lease."""
        with self._transport.lifetime().waiting():
            check_expiry(await self._transport.feature_level())
            self._job = await self._next_job()
            return self._job

    async def end(self, error: BaseException | None) -> None:
        """Finish the job, or return it after an error. If that fails, it returns when its lease expires."""
        job = self._job
        if job is None or job.claim is None or job.claim.lease.is_inherited:
            return
        claim = job.claim
        claim.lease.stop()
        if claim.is_completed:
            return
        if error is not None:
            await self._release(job, claim, error)
        elif claim.lease.is_closed:  # The block may have left its work undone, because `is_lost` was true.
            closed = store_closed()
            await self._release(job, claim, closed)
            raise closed
        else:
            await self._finish(job, claim)

    async def _next_job(self) -> Job:
        """The deadline never interrupts a claim, because that would waste an attempt."""
        loop = asyncio.get_running_loop()
        head = self._context.share(self._queue, _Head(self._transport, self._queue))
        deadline_s = loop.time() + self._wait_s
        since = None
        while True:
            row, due_ns = await head.first()
            if row is not None:
                try:
                    with suppress(ConditionFailed):  # Another worker was faster.
                        if "value" not in row.value:
                            await self._check_on(row)
                        elif job := await self._claim(row):
                            return job
                finally:
                    head.busy.discard(row.key)
            elif loop.time() >= deadline_s:
                message = f"the queue {self._queue!r} had no due job within {self._wait_s:g} s"
                raise QueueTimeout(message, detail={"queue": self._queue})
            elif since is None:  # A busy worker saves this request, and an idle one scans again.
                since = await newest_index(self._transport)
            else:
                await head.wait(since, due_ns, deadline_s)
                since = None

    async def _claim(self, row: Row) -> Job | None:
        """Take the job of a due row. Return None if its lease ended before the response arrived."""
        row.value.pop("padding", None)
        job = Job(self._queue, DueKey.parse(row.key).job_id, **row.value)
        job.attempts += 1
        taken = row.value | self._policy | {"attempts": job.attempts}
        sent_s = asyncio.get_running_loop().time()
        claiming = self._context.background.spawn(self._write_claim(row, job, taken))
        try:
            await asyncio.wait([claiming])  # A cancellation leaves it running.
            claim = claiming.result()
            if not await claim.lease.confirm(sent_s):
                return None
        except asyncio.CancelledError:
            undoing = self._context.background.spawn(self._undo(claiming, row))
            await asyncio.wait([undoing], timeout=CLEANUP_S)
            raise
        job.claim = claim
        job.value = unpack_value(pack_value(job.value))  # Changes by the block must not reach a retry.
        self._taken = taken
        claim.lease.start()
        return job

    async def _write_claim(self, row: Row, job: Job, taken: dict[str, Any]) -> Claim:
        name = key(self._queue, job.id)
        timer = self._timer(job.id, self._lease_s, self._lease_s)
        lease = Put(LEASES, name, job.attempts, expires_in=self._lease_s)
        index = await self._commit(
            [Delete(DUE, row.key, row.revision), Put(TAKEN, name, taken), timer, lease]
        )
        return Claim(Lease(self._transport, LEASES, name, index, self._lease_s, self._handle), timer.key)

    async def _undo(self, claiming: asyncio.Task[Claim], row: Row) -> None:
        """Put back a job that no block has seen, with its attempts. If that fails, its timer returns it."""
        claim = await claiming
        await self._commit([*claim.removal(), Put(DUE, row.key, row.value)])

    async def _check_on(self, timer: Row) -> None:
        """Drop the timer of a finished delivery, postpone that of a running one, or return the job."""
        due = DueKey.parse(timer.key)
        name = key(self._queue, due.job_id)
        lease_s = timer.value["lease_s"]
        operations: list[Operation] = [Delete(DUE, timer.key, timer.revision)]
        if taken := await reads.get(self._transport, TAKEN, name):
            if await reads.get(self._transport, LEASES, name):
                operations.append(self._timer(due.job_id, lease_s / 4, lease_s))
            else:
                operations += [Check(LEASES, name, if_absent=True), Delete(TAKEN, name, taken.revision)]
                operations.append(self._returned(due.job_id, taken.value, "its lease expired", due.time_ns))
        await self._commit(operations)

    async def _finish(self, job: Job, claim: Claim) -> None:
        try:
            await self._commit(claim.removal())
        except ConditionFailed:
            raise lease_lost(job) from None

    async def _release(self, job: Job, claim: Claim, error: BaseException) -> None:
        """Return the job in the background, and wait for that for a limited time."""
        if claim.lease.can_be_released:
            returning = self._context.background.spawn(self._return(job, claim, error))
            wait_s = self._lease_s if isinstance(error, Exception) else CLEANUP_S
            await asyncio.wait([returning], timeout=wait_s)

    async def _return(self, job: Job, claim: Claim, error: BaseException) -> None:
        returned = self._returned(job.id, self._taken, repr(error), self._context.now_ns())
        try:
            await self._commit([*claim.removal(), returned])
        except ConditionFailed:
            pass  # A transaction has completed the job, or its timer returns it.
        except NeumannError as failure:
            log.warning(
                "job %s of the queue %r returns when its lease expires: %s", job.id, job.queue, failure
            )

    def _returned(self, job_id: str, taken: dict[str, Any], error: str, failed_ns: int) -> Put:
        """Return the row of a job whose delivery has failed."""
        error = error.encode(errors="backslashreplace")[:ERROR_BYTES_MAX].decode(errors="ignore")
        value = {"value": taken["value"], "attempts": taken["attempts"], "error": error}
        if taken["attempts"] >= taken["attempts_max"]:
            return Put(FAILED, key(self._queue, job_id), value)
        backoff_s = min(taken["backoff_s"] * 2 ** min(taken["attempts"] - 1, 64), _BACKOFF_S_MAX)
        return Put(DUE, key(self._queue, failed_ns + round(backoff_s * NS_PER_S), job_id), value)

    def _timer(self, job_id: str, delay_s: float, lease_s: float) -> Put:
        due_ns = self._context.now_ns() + round(delay_s * NS_PER_S)
        return Put(DUE, key(self._queue, due_ns, job_id, "timer"), {"lease_s": lease_s})

    async def _commit(self, operations: Sequence[Operation]) -> int:
        """Commit a batch. Unlike `writes.batch`, this reads no rows to explain a conflict."""
        return await self._transport.commit(batch_of(operations))


class _Head:
    """The first rows of a queue. The workers of one event loop share a scan, and so never collide."""

    def __init__(self, transport: Transport, queue: str) -> None:
        self.busy: set[str] = set()
        self._transport = transport
        self._now_ns = transport.context.now_ns
        self._prefix = key(queue)
        self._turn = Turn()
        self._rows: deque[Row] = deque()
        self._scans = 0
        self._seekers = 0
        self._has_all = False
        self._has_skipped = False

    async def first(self) -> tuple[Row | None, float]:
        """Return a due row, which is now `busy`. Otherwise return None, and when the next one is due."""
        scans_before = self._scans
        self._seekers += 1
        try:
            async with self._turn:
                while self._scans == scans_before or not (self._rows or self._has_all):
                    await self._scan()
                due_ns = DueKey.parse(self._rows[0].key).time_ns if self._rows else math.inf
                now_ns = self._now_ns()
                if due_ns > now_ns:
                    # A busy row stays due if its claim is cancelled, and no change would show that.
                    return None, min(due_ns, now_ns + NS_PER_S) if self._has_skipped else due_ns
                row = self._rows.popleft()
                self.busy.add(row.key)
                return row, due_ns
        finally:
            self._seekers -= 1

    async def wait(self, since: int, until_ns: float, deadline_s: float) -> None:
        """Wait until that time, or until a row that was written after that index is due.

        The deadline is in the event loop's time, which does not jump."""
        loop = asyncio.get_running_loop()
        with suppress(Compacted):
            while (left_s := min((until_ns - self._now_ns()) / NS_PER_S, deadline_s - loop.time())) > 0:
                changes, since = await read_changes(self._transport, DUE, self._prefix, since, left_s)
                for change in changes:
                    if change.packed is not None:
                        until_ns = min(until_ns, DueKey.parse(change.key).time_ns)

    async def _scan(self) -> None:
        self._rows = deque()
        self._has_all = False
        self._scans += 1
        busy = set(self.busy)
        limit = len(busy) + self._seekers
        rows = [row async for row in reads.Scan(self._transport, DUE, prefix=self._prefix, limit=limit)]
        self._rows = deque(row for row in rows if row.key not in busy)
        self._has_all = len(rows) < limit
        self._has_skipped = len(self._rows) < len(rows)
