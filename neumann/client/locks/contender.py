"""Takes a lock by writing its row, and undoes that if the caller has given up.

Only the condition of that write, that the row `locks/NAME` is absent, excludes other holders. The turns of
the waiters (turns.py) decide who tries it, so a fault in them can cost order or time, but never mutual
exclusion.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from neumann.client.locks.turns import Turns
from neumann.client.rows import Put, batch_of
from neumann.client.transport import Transport
from neumann.env.loggers import get_logger
from neumann.error_flags import UNUSABLE
from neumann.errors import ConditionFailed, NeumannError, OutcomeUnknown
from neumann.format import command
from neumann.format.command import EXPIRY_TABLE, LOCK_TABLE, expiry_key

log = get_logger(__name__)

_RETRY_S = 0.25
_IN_FLIGHT_S = 1.0
"""A write whose response was lost may still be applied after the delete that should undo it. So that delete
is repeated after this long."""


class Contender:
    """One attempt to get a lock, made by lock.py on the store's event loop.

    Attributes:
        sent_s: When the latest write was sent, on the event loop's clock. The lease counts from then.
    """

    def __init__(self, transport: Transport, name: str, ttl: float) -> None:
        self.sent_s = 0.0
        self._transport = transport
        self._name = name
        self._ttl = ttl

        owner = transport.context.entropy.token(8)
        self._lock_value = {"owner": owner.hex()}
        self._put_lock = batch_of([Put(LOCK_TABLE, name, self._lock_value, if_absent=True, expires_in=ttl)])
        self._turns = Turns(transport, name, ticket=int.from_bytes(owner))

        # What `withdraw` needs: the latest write, and whether it may have taken the lock.
        self._writing: asyncio.Task[int] | None = None
        self._may_hold = False

    async def acquire(self, *, wait: bool) -> int | None:
        """Write the lock's row and return its revision, or None if that needs a wait and `wait` is false.

        After any exception, the caller must run `withdraw`.
        """
        if not wait:
            return await self._take() if await self._turns.try_once() else None

        while True:
            await self._turns.wait()
            if (revision := await self._take()) is not None:
                return revision

    async def withdraw(self) -> None:
        """Undo whatever `acquire` wrote or is still writing, or else leave the line."""
        if self._writing is not None:
            await asyncio.wait([self._writing])
        if self._writing is None or not self._may_hold:
            await self._turns.leave()
            return

        is_unknown = self._writing.cancelled() or isinstance(self._writing.exception(), OutcomeUnknown)
        await retry_cleanup(self._unlock, self._name, self._ttl)
        if is_unknown:
            await asyncio.sleep(_IN_FLIGHT_S)
            await retry_cleanup(self._unlock, self._name, self._ttl)

    async def _take(self) -> int | None:
        """Write the lock's row and return its revision, or None if another client was faster.

        If the caller is cancelled, the write continues, so that `withdraw` learns its outcome.
        """

        async def commit() -> int:
            await self._transport.context.await_watches()
            self._may_hold = True
            try:
                return await self._transport.commit(self._put_lock)
            except NeumannError as error:
                self._may_hold = isinstance(error, OutcomeUnknown)
                raise

        self.sent_s = asyncio.get_running_loop().time()
        writing = self._writing = self._transport.context.background.spawn(commit())
        # `asyncio.shield` would log an expected refusal that follows a cancellation.
        await asyncio.wait([writing])
        try:
            return writing.result()
        except ConditionFailed:
            return None

    async def _unlock(self) -> None:
        """Delete the lock's row if this contender wrote it."""
        # The revision of the lock may be unknown, but its value is unique.
        is_ours = command.VALUE, command.pack_value(self._lock_value)
        row: command.Operation = command.DELETE, LOCK_TABLE, self._name, is_ours, None
        record_key = expiry_key(LOCK_TABLE, self._name)
        record: command.Operation = command.DELETE, EXPIRY_TABLE, record_key, None, None
        with suppress(ConditionFailed):
            await self._transport.commit_urgently(command.batch([row, record]))


async def retry_cleanup(cleanup: Callable[[], Awaitable[None]], name: str, ttl: float) -> None:
    """Retry deleting the row of a lock until that succeeds, or it has expired anyway."""
    deadline = asyncio.get_running_loop().time() + ttl
    while True:
        try:
            return await cleanup()
        except NeumannError as error:
            if error.detail.get(UNUSABLE) or asyncio.get_running_loop().time() > deadline:
                log.warning("could not release the lock %r, so it is left to expire: %s", name, error)
                return
        await asyncio.sleep(_RETRY_S)
