"""Job queues: `async with db.queue("mail").take() as job: ...`. delivery.py has the logic."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from neumann.client import arguments, reads, writes
from neumann.client.delivery import Delivery
from neumann.client.jobs import Job, new_job, queue_name
from neumann.client.rows import Delete, Row
from neumann.client.transport import Transport
from neumann.errors import ConditionFailed
from neumann.format import command
from neumann.format.jobs import FAILED
from neumann.format.tuple_keys import key, split_key


class Queue:
    """Jobs that are delivered at least once, oldest due first; `Store.queue` returns it."""

    def __init__(self, transport: Transport, name: str) -> None:
        self._transport = transport
        self.name = queue_name(name)

    async def put(self, value: Any, delay_s: float = 0) -> str:
        """Add a job.

        Args:
            value: None, a boolean, a number, a string, bytes, or a list or dict of these.
            delay_s: The job is due this many seconds after this call.

        Returns:
            The id of the job.

        Raises:
            TooLarge: The value exceeds its limit.
            Unavailable: The store is closed, or cannot write now. Nothing was written.
            OutcomeUnknown: No response arrived, so the write may or may not have taken effect.
        """
        job_id, row = new_job(self._transport.context, self.name, value, delay_s)
        await self._transport.commit(command.put(row.table, row.key, command.pack_value(row.value)))
        return job_id

    @asynccontextmanager
    async def take(
        self, lease_s: float = 30, wait_s: float | None = None, *, attempts_max: int = 5, backoff_s: float = 1
    ) -> AsyncIterator[Job]:
        """Wait for a job, and renew its lease while the block runs.

        The job is done when the block ends. After an exception or a lost lease, it is delivered again.

        Args:
            lease_s: The job returns this many seconds after its worker has died. At least 1.
            wait_s: How many seconds to wait. 0 tries once, and None has no limit.
            attempts_max: After this many failed deliveries, the job moves to `failed`.
            backoff_s: The seconds before the second delivery. They double for each further one.

        Returns:
            A context manager that gives the block a `Job`.

        Raises:
            QueueTimeout: No job was due within `wait_s`.
            LockLost: The lease was lost, so another worker may get the job.
            Unavailable: The store is closed, or did not respond in time.

        Example:
            ```python
            async with db.queue("mail").take() as job:
                await send(job.value)
            ```
        """
        delivery = Delivery(self._transport, self.name, lease_s, wait_s, attempts_max, backoff_s)
        try:
            yield await delivery.begin()
        except BaseException as error:
            await delivery.end(error)
            raise
        await delivery.end(None)

    async def failed(self) -> AsyncIterator[Job]:
        """List the jobs that have used up their attempts.

        Yields:
            Each failed job, with its last `error`.

        Raises:
            Unavailable: The store is closed, or did not respond in time.
        """
        scan = reads.Scan(self._transport, FAILED, prefix=key(self.name), lifetime=self._transport.lifetime())
        while not scan.is_done:
            for row in await scan.next_page():
                _, job_id = split_key(row.key)
                yield Job(self.name, job_id, **row.value)

    async def retry(self, job_id: str) -> None:
        """Make a failed job due now, and reset its attempts.

        Args:
            job_id: The id of a job that `failed` lists.

        Raises:
            ConditionFailed: There is no such failed job.
            Unavailable: The store is closed, or cannot write now. Nothing was written.
            OutcomeUnknown: No response arrived, so the write may or may not have taken effect.
        """
        row = await self._failed(job_id)
        _, put = new_job(self._transport.context, self.name, row.value["value"], 0, job_id)
        await writes.batch(self._transport, [Delete(FAILED, row.key, row.revision), put])

    async def discard(self, job_id: str) -> None:
        """Delete a failed job.

        Args:
            job_id: The id of a job that `failed` lists.

        Raises:
            ConditionFailed: There is no such failed job.
            Unavailable: The store is closed, or cannot write now. Nothing was written.
            OutcomeUnknown: No response arrived, so the write may or may not have taken effect.
        """
        row = await self._failed(job_id)
        await writes.batch(self._transport, [Delete(FAILED, row.key, row.revision)])

    async def _failed(self, job_id: str) -> Row:
        if row := await reads.get(self._transport, FAILED, key(self.name, arguments.text("job_id", job_id))):
            return row
        message = f"the queue {self.name!r} has no failed job {job_id!r}"
        raise ConditionFailed(message, detail={"queue": self.name, "job": job_id})
