"""`lead`: run a function in the one instance of an application that holds a lock."""

from __future__ import annotations

import asyncio
import logging
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import TypeVar

from neumann.client.held import Held, row_is_gone
from neumann.client.tables import Tables
from neumann.errors import ConditionFailed, LockLost, NeumannError, OutcomeUnknown, Paused, Unavailable

log = logging.getLogger(__name__)

T = TypeVar("T")
_AGAIN_S = 1.0


class Leading(Tables):
    """A store that elects a leader with its locks."""

    @abstractmethod
    def lock(
        self, name: str, *, ttl: float = 10.0, wait_s: float | None = None
    ) -> AbstractAsyncContextManager[Held]:
        """A cluster-wide lock."""

    async def lead(self, name: str, function: Callable[[Held], Awaitable[T]], *, ttl: float = 10.0) -> T:
        """Wait for the lock `name`, and run `function(held)` with it. Call this in every instance.

        If the lock is lost, the function is cancelled. After that, or after an outage of the store, this
        instance waits for its next turn. The function's result, or any other exception, ends the call."""
        while True:
            try:
                async with self.lock(name, ttl=ttl) as held:
                    try:
                        return await function(held)
                    except ConditionFailed:
                        await self._raise_if_lost(held)
                        raise
            except NeumannError as error:
                await self._step_down(name, error)

    async def _raise_if_lost(self, held: Held) -> None:
        """A write with `held.check` can fail before a renewal has noticed the loss."""
        row = await self.get(held.check.table, held.name)
        if row is None or row.revision != held.number:
            raise row_is_gone(held.name)

    async def _step_down(self, name: str, error: NeumannError) -> None:
        """Pause before the next turn, or raise the error if it ends `lead`."""
        is_transient = isinstance(error, LockLost | Unavailable | OutcomeUnknown | Paused)
        if not is_transient or error.detail.get("unusable"):  # closed, inherited or lost
            raise error
        log.warning("not leading %r, and waiting for the next turn: %s", name, error)
        await asyncio.sleep(_AGAIN_S)
