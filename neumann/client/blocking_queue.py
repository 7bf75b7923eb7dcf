"""Job queues for neumann.sync. queue.py has the logic."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from neumann.client.blocking_transaction import BlockingTransactions
from neumann.client.jobs import Job
from neumann.client.queue import Delivery
from neumann.errors import Unavailable


class SyncQueue:
    """A `Queue` without `await`, from a store of `neumann.sync`."""

    def __init__(self, store: BlockingTransactions, name: str) -> None:
        self._run, self._queue = store._run, store._store.queue(name)
        self.name = self._queue.name

    def put(self, value: Any, delay_s: float = 0) -> str:
        return self._run(self._queue.put(value, delay_s))

    @contextmanager
    def take(
        self, lease_s: float = 30, wait_s: float | None = None, *, attempts_max: int = 5, backoff_s: float = 1
    ) -> Iterator[Job]:
        delivery = Delivery(self._queue, lease_s, wait_s, attempts_max, backoff_s)
        try:
            yield self._run(delivery.begin())
        except BaseException as error:
            if not delivery.is_inherited:
                with suppress(Unavailable):  # the store was closed, and the lease expires
                    self._run(delivery.end(error))
            raise
        if not delivery.is_inherited:
            self._run(delivery.end(None))

    def failed(self) -> Iterator[Job]:
        async def listed() -> list[Job]:
            return [job async for job in self._queue.failed()]

        return iter(self._run(listed()))

    def retry(self, job_id: str) -> None:
        self._run(self._queue.retry(job_id))

    def discard(self, job_id: str) -> None:
        self._run(self._queue.discard(job_id))
