"""`Waiters`: tasks that wait until a condition on the state of the node holds."""

import asyncio
import math
from collections.abc import Callable

Condition = Callable[[], object]

_DELAY_S = 0.001
"""The tasks that a change has woken get this time to act on it, before the conditions are checked."""
_INTERVAL_S = 0.01
"""The least average time between two checks, so that a waiter does not make each write more expensive."""
_BURST_CHECKS = 50
"""After a quiet period, this many checks need not keep that distance. A start or a stop is a chain of short
waits, which would otherwise each last for an interval."""


class Waiters:
    """Checks the conditions after a change, and wakes only the tasks whose condition holds.

    Use it on the event loop. A replica notifies it of each input to the Raft core, including the ticks of its
    timer, and of each applied entry. A condition may also depend on time, or on a state that sends no
    notification: it is then checked at the next tick.
    """

    def __init__(self) -> None:
        self.is_armed = False
        """Whether `notify` has an effect: tasks wait, and no check is scheduled yet.

        The write path tests this first, which is cheaper than the call.
        """
        self._waiting: dict[Condition, dict[asyncio.Future[None], None]] = {}
        """For each condition, the futures of its tasks, as an ordered set."""
        self._is_scheduled = False
        self._next_check_s = -math.inf
        """The earliest time of the next check. It lies in the past while a burst is allowed."""

    def notify(self) -> None:
        """Report a change. The conditions are checked shortly, never in the middle of the caller's work."""
        if self.is_armed:
            loop = asyncio.get_running_loop()
            loop.call_at(max(loop.time() + _DELAY_S, self._next_check_s), self._check)
            self.is_armed = False
            self._is_scheduled = True

    async def until(self, condition: Condition, timeout_s: float | None = None) -> bool:
        """Wait until `condition()` is true or the time is over, and return whether it is true now.

        An error of the condition is raised here. Tasks that pass the same condition share its checks."""
        limit = asyncio.timeout(timeout_s)
        try:
            async with limit:
                while not condition():
                    await self._wait(condition)
        except TimeoutError:
            if not limit.expired():
                raise
            return bool(condition())
        return True

    async def _wait(self, condition: Condition) -> None:
        """Sleep until a check finds that the condition holds or raises."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        futures = self._waiting.setdefault(condition, {})
        futures[woken] = None
        self.is_armed = not self._is_scheduled

        try:
            await woken
        finally:
            del futures[woken]
            if not futures:
                del self._waiting[condition]
            self.is_armed &= bool(self._waiting)

    def _check(self) -> None:
        self._is_scheduled = False
        self.is_armed = bool(self._waiting)
        now_s = asyncio.get_running_loop().time()
        self._next_check_s = max(self._next_check_s, now_s - _BURST_CHECKS * _INTERVAL_S) + _INTERVAL_S

        for condition, futures in list(self._waiting.items()):
            try:
                is_due = condition()
            except Exception:  # each task calls it again, and gets the error itself
                is_due = True
            if is_due:
                for woken in futures:
                    if not woken.done():
                        woken.set_result(None)
