"""Jobs, and the rows that hold them (docs/internals/format.md#queues). queue.py delivers them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from neumann.client.arguments import seconds, text
from neumann.client.rows import Delete, Put
from neumann.client.watch import Watchable
from neumann.env.clock import RealClock
from neumann.errors import BadInput, LockLost
from neumann.format.command import EXPIRES_S_MAX, EXPIRY_TABLE, expiry_key, pack_value
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key

DUE, TAKEN, LEASES, FAILED = (f"neumann_jobs_{part}" for part in ("due", "taken", "leases", "failed"))
ERROR_BYTES_MAX = 500
_LARGE_BYTES = 4096
"""A larger job may be near the limit for values, so its first row reserves the space that later ones need."""


@dataclass(eq=False)
class Job:
    """A job of a queue. `attempts` counts its deliveries, and `error` tells why the last one failed."""

    queue: str
    id: str
    value: Any
    attempts: int
    error: str
    _lease: int = field(default=0, init=False, repr=False)
    _timer: str = field(default="", init=False, repr=False)
    _is_done: bool = field(default=False, init=False, repr=False)
    _is_valid: Callable[[], bool] = field(default=lambda: False, init=False, repr=False)

    @property
    def is_lost(self) -> bool:
        """Whether this delivery can no longer rely on its lease. Any thread may read it."""
        return not self._is_valid()

    @property
    def _key(self) -> str:
        return key(self.queue, self.id)

    def _removal(self) -> list[Delete]:
        """Ends this delivery, unless it has lost its lease."""
        lease, record = Delete(LEASES, self._key, self._lease), expiry_key(LEASES, self._key)
        return [lease, Delete(EXPIRY_TABLE, record), Delete(TAKEN, self._key), Delete(DUE, self._timer)]

    def _lost(self) -> LockLost:
        message = f"this delivery of job {self.id} in the queue {self.queue!r} has lost its lease"
        return LockLost(message, detail={"queue": self.queue, "job": self.id})


class Enqueuing(Watchable):
    """A store that makes the rows of new jobs."""

    _last_ns = 0

    @cached_property
    def _wall_ns(self) -> Callable[[], int]:
        return RealClock.wall_ns

    def _now_ns(self) -> int:
        """Strictly increasing, so that the jobs of one store keep their order. It follows a large step back,
        though: after the clock was wrong once, time would stand still in the future."""
        if (now_ns := self._wall_ns()) <= self._last_ns < now_ns + NS_PER_S:
            now_ns = self._last_ns + 1
        self._last_ns = now_ns
        return now_ns

    def _new_job(self, queue: str, value: Any, delay_s: float, job_id: str = "") -> tuple[str, Put]:
        """The id and the row."""
        if (delay_s := seconds("delay_s", delay_s, may_be_zero=True)) > EXPIRES_S_MAX:
            raise BadInput(f"delay_s must be at most {EXPIRES_S_MAX}, not {delay_s:g}")
        job_id = job_id or self._entropy.token(12).hex()
        due = key(queue, self._now_ns() + round(delay_s * NS_PER_S), job_id)
        row = {"value": value, "attempts": 0, "error": ""}
        if len(pack_value(value)) > _LARGE_BYTES:  # refuse it now, or it would block the head of the queue
            row["padding"] = bytes(ERROR_BYTES_MAX + 100)
        return job_id, Put(DUE, due, row)


def queue_name(name: str) -> str:
    if not 0 < len((name := text("name", name)).encode()) <= 255:
        raise BadInput("the name of a queue must have 1 to 255 bytes")
    return name
