"""`[backup] copy_every`: the leader reads the records that `backup-copy` leaves in its repository.

The copy is a separate job, so no node needs credentials for the second site. Nothing in protection waits for
this module or depends on its result: only the verdict does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from neumann.backup.archive import ownership
from neumann.backup.files.access import open_repository
from neumann.backup.files.copy_records import CopyRun, successful_copies
from neumann.backup.files.repository import LOG
from neumann.errors import NeumannError
from neumann.format import names
from neumann.format.status import COPY_STEP, CopyStatus, Problem
from neumann.format.times import NS_PER_S, time_text
from neumann.node.node import Node
from neumann.node.protection.hedging import Calls
from neumann.node.protection.leadership import Leadership
from neumann.node.protection.monitor import wait_for

_WATCH_RECORD = "copy-watch"
_INTERVAL_S = 60.0
_POLL_S = 0.25
_RETRY_S = 2.0
_REFRESH_S = 1.0
_CLOCK_SKEW_NS = 3600 * NS_PER_S
"""A record from further in the future does not count, because it would hide a job that has stopped."""
_REMEDY = "check the schedule, the log and the clock of the job that runs backup-copy"


class _Reading(NamedTuple):
    """The last successful copy. The interval counts from `since_ns`, also if there is none."""

    last: CopyRun | None
    since_ns: int


class CopyWatch:
    """`current` returns the node's leadership, or None while it does not lead."""

    def __init__(self, node: Node, calls: Calls, current: Callable[[], Leadership | None]) -> None:
        self._node = node
        self._calls = calls
        self._current = current
        self._leadership: Leadership | None = None
        """The one that `_reading` and `_error` belong to. The next may have another repository."""
        self._reading: _Reading | None = None
        self._error: NeumannError | None = None
        self._due_s = 0.0
        self._wanted = asyncio.Event()
        self._updated = asyncio.Event()

    async def run(self) -> None:
        """Read the records regularly, until cancelled."""
        while True:
            leadership = self._watched()
            if leadership is not None and leadership.stream.is_attached and self._now_s >= self._due_s:
                await self._update(leadership)
            await wait_for(self._wanted, _POLL_S if self._node.config.backup.copy_every else _RETRY_S)

    async def refresh(self) -> None:
        """Read them now. Waits for a bounded time: a repository that hangs must not hang the status."""
        if (leadership := self._watched()) is not None and leadership.stream.is_attached:
            self._due_s = 0.0
            self._updated.clear()
            self._wanted.set()
            await wait_for(self._updated, _REFRESH_S)

    def status(self) -> CopyStatus | None:
        """None unless this node leads and has `copy_every`."""
        if self._watched() is None:
            return None
        every_s = self._node.config.backup.copy_every
        last = (self._reading and self._reading.last) or CopyRun("", 0, "", 0)
        return CopyStatus(every_s, *last, self._problem(every_s))

    @property
    def _now_s(self) -> float:
        return self._node.env.clock.elapsed_ns() / NS_PER_S

    def _watched(self) -> Leadership | None:
        leadership = self._current() if self._node.config.backup.copy_every else None
        if leadership is not self._leadership:
            self._leadership = leadership
            self._reading = None
            self._error = None
            self._due_s = 0.0
        return leadership

    def _problem(self, every_s: float) -> Problem | None:
        reading = self._reading
        if reading is not None and self._node.env.clock.wall_ns() - reading.since_ns < 2 * every_s * NS_PER_S:
            return None
        if self._error is not None:
            cause = f"the last off-site copy is unknown: {self._error.message}"
            return Problem(COPY_STEP, cause, self._error.remedy or _REMEDY)
        if reading is None:
            return Problem(COPY_STEP, "the last off-site copy is not known yet", "wait a few seconds")
        since = time_text(reading.since_ns, 0)
        cause = f"no off-site copy has succeeded since {since}, which is more than twice copy_every ago"
        return Problem(COPY_STEP, cause, _REMEDY)

    async def _update(self, leadership: Leadership) -> None:
        reading = self._reading
        failure = None
        try:
            reading = await self._calls.run(partial(self._read, leadership), _INTERVAL_S)
        except NeumannError as error:
            failure = error
        if leadership is self._watched():
            self._reading = reading
            self._error = failure
            self._due_s = self._now_s + (_INTERVAL_S if failure is None else _RETRY_S)
            self._updated.set()

    def _read(self, leadership: Leadership) -> _Reading:
        """Blocks. Until the first copy, a record holds the start of the watch for all later leaders."""
        env = self._node.env
        repository = open_repository(env, leadership.location, leadership.settings.encryption_key_file)
        now_ns = env.clock.wall_ns()
        copies = [one for one in successful_copies(repository) if one.time_ns <= now_ns + _CLOCK_SKEW_NS]
        if copies:
            last = max(copies, key=lambda one: one.time_ns)
            return _Reading(last, last.time_ns)
        watch = repository.read_unless_corrupt(LOG, _WATCH_RECORD)
        if watch and watch["since_ns"] <= now_ns + _CLOCK_SKEW_NS:
            return _Reading(None, watch["since_ns"])
        timeline = leadership.replica.identity.timeline
        if not repository.backend.exists(f"{names.WAL}/{names.history_name(timeline)}"):
            raise ownership.not_mounted(repository.location, timeline)
        repository.write_record(LOG, _WATCH_RECORD, {"since_ns": now_ns})
        return _Reading(None, now_ns)
