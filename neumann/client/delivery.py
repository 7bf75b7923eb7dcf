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
from collections.abc import Sequence

from neumann.client import arguments
from neumann.client.claiming import Claimer
from neumann.client.jobs import Claim, Job, lease_lost
from neumann.client.lease import CLEANUP_S, TTL_S_MIN
from neumann.client.lifetime import Lifetime, store_closed
from neumann.client.redelivery import returned_row
from neumann.client.rows import Operation, batch_of
from neumann.client.transport import Transport
from neumann.errors import BadInput, ConditionFailed, NeumannError
from neumann.format.command import EXPIRES_S_MAX, check_expiry

log = logging.getLogger("neumann.client.queue")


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
        self._lease_s = lease_s
        self._wait_s = math.inf if wait_s is None else arguments.seconds("wait_s", wait_s, may_be_zero=True)
        policy = {"attempts_max": attempts_max, "backoff_s": backoff_s}
        self._claimer = Claimer(transport, queue, lease_s, policy, handle)
        self._job: Job | None = None

    async def begin(self) -> Job:
        """Wait for a job, claim it, and start renewing its lease."""
        with self._transport.lifetime().waiting():
            check_expiry(await self._transport.feature_level())
            self._job = await self._claimer.next_job(self._wait_s)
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
        returned = returned_row(job.queue, job.id, self._claimer.taken, repr(error), self._context.now_ns())
        try:
            await self._commit([*claim.removal(), returned])
        except ConditionFailed:
            pass  # A transaction has completed the job, or its timer returns it.
        except NeumannError as failure:
            log.warning(
                "job %s of the queue %r returns when its lease expires: %s", job.id, job.queue, failure
            )

    async def _commit(self, operations: Sequence[Operation]) -> int:
        """Commit a batch. Unlike `writes.batch`, this reads no rows to explain a conflict."""
        return await self._transport.commit(batch_of(operations))
