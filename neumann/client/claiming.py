"""How a worker finds a due job and claims it. delivery.py explains the protocol."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from neumann.client import reads
from neumann.client.jobs import Claim, Job
from neumann.client.lease import CLEANUP_S, Lease
from neumann.client.lifetime import Lifetime
from neumann.client.redelivery import check_on, new_timer
from neumann.client.rows import Delete, Operation, Put, Row, batch_of
from neumann.client.transport import Transport
from neumann.client.turn import Turn
from neumann.client.watch import newest_index, read_changes
from neumann.errors import Compacted, ConditionFailed, QueueTimeout
from neumann.format.command import pack_value, unpack_value
from neumann.format.jobs import DUE, LEASES, TAKEN, DueKey
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key


class Claimer:
    """Claims one job. `taken` is then the value of its row, which includes the retry `policy`."""

    def __init__(
        self,
        transport: Transport,
        queue: str,
        lease_s: float,
        policy: dict[str, Any],
        handle: Lifetime | None,
    ) -> None:
        self.taken: dict[str, Any] = {}
        self.due_key = ""
        self._transport = transport
        self._context = transport.context
        self._queue = queue
        self._lease_s = lease_s
        self._policy = policy
        self._handle = handle

    async def next_job(self, wait_s: float) -> Job:
        """The deadline never interrupts a claim, because that would waste an attempt."""
        loop = asyncio.get_running_loop()
        head = self._context.share(self._queue, _Head(self._transport, self._queue))
        deadline_s = loop.time() + wait_s
        since = None
        while True:
            row, due_ns = await head.first()
            if row is not None:
                try:
                    with suppress(ConditionFailed):  # Another worker was faster.
                        if "value" not in row.value:
                            await check_on(self._transport, row)
                        elif job := await self._claim(row):
                            return job
                finally:
                    head.busy.discard(row.key)
            elif loop.time() >= deadline_s:
                message = f"the queue {self._queue!r} had no due job within {wait_s:g} s"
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
        self.taken = taken
        self.due_key = row.key
        claim.lease.start()
        return job

    async def _write_claim(self, row: Row, job: Job, taken: dict[str, Any]) -> Claim:
        name = key(self._queue, job.id)
        timer = new_timer(self._context, self._queue, job.id, self._lease_s, self._lease_s)
        lease = Put(LEASES, name, job.attempts, expires_in=self._lease_s)
        index = await self._commit(
            [Delete(DUE, row.key, row.revision), Put(TAKEN, name, taken), timer, lease]
        )
        return Claim(Lease(self._transport, LEASES, name, index, self._lease_s, self._handle), timer.key)

    async def _undo(self, claiming: asyncio.Task[Claim], row: Row) -> None:
        """Put back a job that no block has seen, with its attempts. If that fails, its timer returns it."""
        claim = await claiming
        await self._commit([*claim.removal(), Put(DUE, row.key, row.value)])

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
