"""Lets the watches of a store wait through an outage together.

A request retries many times a second until its timeout. If each of 200 watches repeated its request, they
would keep a core busy. So one watch probes the store, and the others sleep until it has responded.
"""

import asyncio
from collections.abc import Awaitable, Callable

from neumann.client.context import Context
from neumann.client.locks.leading import AGAIN_S, is_transient
from neumann.env.loggers import get_logger
from neumann.errors import BackPressure, NeumannError

log = get_logger("neumann.client")

_WARNING_S = 60.0
"""All watches of a store together log at most one warning in this time."""


def is_outage(error: NeumannError) -> bool:
    """Return whether a watch waits after this error, instead of raising it."""
    # A watch beyond `watchers_max` might never get a slot, and would starve in silence.
    return is_transient(error) and not isinstance(error, BackPressure)


class Outages:
    """The waiting watches of one store and event loop. `probe` is a request that fails during an outage."""

    def __init__(self, context: Context, probe: Callable[[], Awaitable[object]]) -> None:
        self._context = context
        self._probe = probe
        self._probing = asyncio.Lock()
        self._ended_count = 0

    async def wait_for_end(self, error: NeumannError) -> None:
        """Wait until the outage that has caused `error` is over.

        This also returns if a probe fails for another reason. Each watch then meets that error itself.
        """
        ended_at_arrival = self._ended_count
        async with self._probing:
            while self._ended_count == ended_at_arrival:
                self._warn_if_due(error)
                await asyncio.sleep(AGAIN_S)
                try:
                    await self._probe()
                except NeumannError as failure:
                    if is_outage(failure):
                        error = failure
                        continue
                self._ended_count += 1

    def _warn_if_due(self, error: NeumannError) -> None:
        now_s = self._context.monotonic_s()
        if now_s >= self._context.next_outage_warning_s:
            self._context.next_outage_warning_s = now_s + _WARNING_S
            log.warning("watches get no changes until the store responds again: %s", error)
