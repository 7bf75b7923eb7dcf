"""Defines a job as a client sees it, and builds the row of a new one.

format/job_rows.py has the tables, and delivery.py explains how a worker claims a job.
"""

from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from neumann.client.arguments import delay, text
from neumann.client.context import Context
from neumann.client.locks.lease import Lease, removal
from neumann.client.rows import Delete, Put
from neumann.client.typed.models import Codec
from neumann.errors import LockLost, ModelMismatch
from neumann.format.command import pack_value
from neumann.format.job_rows import (
    DUE,
    ERROR_BYTES_MAX,
    LARGE_JOB_BYTES,
    LEASES,
    TAKEN,
    TakenJob,
    check_queue_name,
    new_job_id,
)
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key


@dataclass(eq=False)
class Job[V = Any]:
    """A job of a queue. `attempts` counts its deliveries, and `error` tells why the last one failed.

    It can be pickled, for example for a process pool. A copy has no lease, so its `is_lost` is true, and
    `tx.complete` refuses it."""

    queue: str
    id: str
    value: V
    attempts: int
    error: str

    def __post_init__(self) -> None:
        self.claim: JobClaim | None = None  # This is internal. As a field, `asdict` would try to copy it.

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"claim": None}

    @property
    def is_lost(self) -> bool:
        """Whether this delivery can no longer rely on its lease. Any thread may read it."""
        return self.claim is None or not self.claim.is_valid()


@dataclass(eq=False)
class JobClaim:
    """The rows by which one delivery holds its job.

    The store's event loop and the application's threads share the two flags. Neither flag returns to False,
    so there is no lock.

    Attributes:
        taken: The value of the job's row in `TAKEN`, which includes the retry policy.
        due_key: The key that the job had in `DUE`, which was its position in the queue.
        timer_key: The key of the row in `DUE` that makes a worker check on this delivery.
        is_completed: Whether a transaction has finished the job.
        has_lapsed: Whether the application has seen `is_lost` or LockLost, and so may have given up on the
            job. Otherwise only the rows decide whether the job can be completed.
    """

    lease: Lease
    taken: TakenJob
    due_key: str
    timer_key: str
    is_completed: bool = False
    has_lapsed: bool = False

    def is_valid(self) -> bool:
        """Return whether the lease lasts. Once this is false, a late renewal does not change it."""
        if not self.lease.is_valid():
            self.has_lapsed = True
        return not self.has_lapsed

    def removal(self) -> list[Delete]:
        """Return the operations that end this delivery. They fail if the job was returned or cancelled.

        One batch wrote the lease and the taken row, so they have the same revision. As long as that row
        exists, no other worker has had the job, even if the lease has expired."""
        job_key = self.lease.key
        return [
            Delete(TAKEN, job_key, self.lease.revision),
            *removal(LEASES, job_key),
            Delete(DUE, self.timer_key),
        ]

    def unclaimed_row(self, due_key: str) -> Put:
        """Return the row of the job as it was before this delivery, which then uses no attempt."""
        taken = self.taken
        value = {"value": taken["value"], "attempts": taken["attempts"] - 1, "error": taken["error"]}
        return Put(DUE, due_key, value)


def job_codec[V](queue: str, model: type[V] | None) -> Codec[V] | None:
    return None if model is None else Codec(queue, model, "queue")


def decode_listed(job: Job, codec: Codec[Any] | None) -> Job:
    """Convert a listed job's value. One that does not fit stays plain, so that the job can be inspected."""
    if codec is not None:
        with suppress(ModelMismatch):
            job.value = codec.decode(job.id, job.value)
    return job


def new_job(
    context: Context,
    queue: str,
    value: Any,
    delay_s: float | timedelta,
    job_id: str = "",
    codec: Codec[Any] | None = None,
) -> tuple[str, Put]:
    """Return the id and the row of a job that has had no attempt."""
    due_ns = context.now_ns() + round(delay(delay_s) * NS_PER_S)
    job_id = job_id or new_job_id(context.entropy.token(8), due_ns)
    if codec is not None:
        value = codec.encode(job_id, value)

    row = {"value": value, "attempts": 0, "error": ""}
    if len(pack_value(value)) > LARGE_JOB_BYTES:
        # The job may be near the limit for values, and later rows add an error text and the retry policy. If
        # one of those were refused as too large, the job would block the head of the queue.
        row["padding"] = bytes(ERROR_BYTES_MAX + 100)
    return job_id, Put(DUE, key(queue, due_ns, job_id), row)


def lease_lost(job: Job) -> LockLost:
    message = f"this delivery of job {job.id} in the queue {job.queue!r} has lost its lease"
    return LockLost(message, detail={"queue": job.queue, "job": job.id})


def queue_name(name: str) -> str:
    """Validate the name of a queue, and return it."""
    name = text("name", name)
    check_queue_name(name)
    return name
