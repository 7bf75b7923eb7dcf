"""Jobs as a client sees them. format/jobs.py has the layout of their rows, and delivery.py delivers them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from neumann.client.arguments import seconds, text
from neumann.client.context import Context
from neumann.client.lease import Lease
from neumann.client.rows import Delete, Put
from neumann.errors import BadInput, LockLost
from neumann.format.command import EXPIRES_S_MAX, pack_value
from neumann.format.jobs import DUE, ERROR_BYTES_MAX, TAKEN
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key

_LARGE_BYTES = 4096
"""A larger job may be near the limit for values, so its first row reserves the space that later ones need."""


@dataclass(eq=False)
class Job:
    """A job of a queue. `attempts` counts its deliveries, and `error` tells why the last one failed.

    `claim` is internal."""

    queue: str
    id: str
    value: Any
    attempts: int
    error: str
    claim: Claim | None = field(default=None, init=False, repr=False)

    @property
    def is_lost(self) -> bool:
        """Whether this delivery can no longer rely on its lease. Any thread may read it."""
        return self.claim is None or not self.claim.lease.is_valid()


@dataclass(eq=False)
class Claim:
    """The rows by which one delivery holds its job. A transaction that finishes it sets `is_completed`."""

    lease: Lease
    timer_key: str
    is_completed: bool = False

    def removal(self) -> list[Delete]:
        """Return the operations that end this delivery. They fail if it has lost its lease."""
        return [*self.lease.removal(), Delete(TAKEN, self.lease.key), Delete(DUE, self.timer_key)]


def new_job(context: Context, queue: str, value: Any, delay_s: float, job_id: str = "") -> tuple[str, Put]:
    """Return the id and the row of a job that has had no attempt."""
    delay_s = seconds("delay_s", delay_s, may_be_zero=True)
    if delay_s > EXPIRES_S_MAX:
        raise BadInput(f"delay_s must be at most {EXPIRES_S_MAX}, not {delay_s:g}")
    job_id = job_id or context.entropy.token(12).hex()
    due = key(queue, context.now_ns() + round(delay_s * NS_PER_S), job_id)
    row = {"value": value, "attempts": 0, "error": ""}
    if len(pack_value(value)) > _LARGE_BYTES:  # A refusal at a later step would block the head of the queue.
        row["padding"] = bytes(ERROR_BYTES_MAX + 100)
    return job_id, Put(DUE, due, row)


def lease_lost(job: Job) -> LockLost:
    message = f"this delivery of job {job.id} in the queue {job.queue!r} has lost its lease"
    return LockLost(message, detail={"queue": job.queue, "job": job.id})


def queue_name(name: str) -> str:
    name = text("name", name)
    if not 0 < len(name.encode()) <= 255:
        raise BadInput("the name of a queue must have 1 to 255 bytes")
    return name
