"""Job queues without asyncio. client/queue.py and client/delivery.py have the logic."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from neumann.client.delivery import Delivery
from neumann.client.jobs import Job, queue_name
from neumann.client.queue import Queue
from neumann.sync.transport import BlockingTransport, finish


class SyncQueue:
    """Jobs that are delivered at least once, oldest due first. `neumann.sync.Store.queue` returns it."""

    def __init__(self, transport: Callable[[], BlockingTransport], name: str) -> None:
        self.name = queue_name(name)
        self._transport = transport  # A store that is opened again has a new one.

    @property
    def _queue(self) -> Queue:
        return Queue(self._transport(), self.name)

    def put(self, value: Any, delay_s: float = 0) -> str:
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
        return finish(self._queue.put(value, delay_s))

    @contextmanager
    def take(
        self, lease_s: float = 30, wait_s: float | None = None, *, attempts_max: int = 5, backoff_s: float = 1
    ) -> Iterator[Job]:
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
            with db.queue("mail").take() as job:
                send(job.value)
            ```
        """
        transport = self._transport()
        handle = transport.lifetime()
        delivery = Delivery(transport.inner, self.name, lease_s, wait_s, attempts_max, backoff_s, handle)
        with transport.leasing(delivery.begin, delivery.end) as job:
            yield job

    def failed(self) -> Iterator[Job]:
        """List the jobs that have used up their attempts.

        Yields:
            Each failed job, with its last `error`.

        Raises:
            Unavailable: The store is closed, or did not respond in time.
        """

        async def listed() -> list[Job]:
            return [job async for job in self._queue.failed()]

        return iter(finish(listed()))

    def retry(self, job_id: str) -> None:
        """Make a failed job due now, and reset its attempts.

        Args:
            job_id: The id of a job that `failed` lists.

        Raises:
            ConditionFailed: There is no such failed job.
            Unavailable: The store is closed, or cannot write now. Nothing was written.
            OutcomeUnknown: No response arrived, so the write may or may not have taken effect.
        """
        finish(self._queue.retry(job_id))

    def discard(self, job_id: str) -> None:
        """Delete a failed job.

        Args:
            job_id: The id of a job that `failed` lists.

        Raises:
            ConditionFailed: There is no such failed job.
            Unavailable: The store is closed, or cannot write now. Nothing was written.
            OutcomeUnknown: No response arrived, so the write may or may not have taken effect.
        """
        finish(self._queue.discard(job_id))
