"""Locks: `async with db.lock("nightly", ttl=10) as held: ...`.

A lock is an expiring row in the table `locks`, held by the client that wrote it while it was absent
(contender.py). The revision of that write is the fencing token. The holder renews the expiry and leaves the
row unchanged (lease.py).
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

from neumann.client import arguments
from neumann.client.lifetime import Lifetime, store_closed
from neumann.client.locks.contender import Contender, retry_cleanup
from neumann.client.locks.held import Held, LiveHeld, row_is_gone
from neumann.client.locks.lease import CLEANUP_S, TTL_S_MIN, Lease
from neumann.client.rows import batch_of, revision_of
from neumann.client.transport import Transport
from neumann.env.identity import process_id
from neumann.errors import BadInput, ConditionFailed, LockTimeout, NeumannError, OutcomeUnknown
from neumann.format.command import LOCK_TABLE, as_seconds, is_number

_RELEASE_S = 10.0
"""How long the end of a block waits for the release. After that, the release continues in the background."""


class Lock:
    """One use of a lock: call `acquire` and then `release`, both on the store's event loop.

    `hold` wraps it for an async store, and a sync store uses it directly. `wait_s` limits the wait: 0 tries
    once, and None has no limit. `handle` is the lifetime of the sync store, if any (see `Lease`).
    """

    def __init__(
        self,
        transport: Transport,
        name: str,
        ttl: float | timedelta,
        wait_s: float | timedelta | None,
        handle: Lifetime | None = None,
    ) -> None:
        name = arguments.text("name", name)
        if not name:
            raise BadInput("the name of a lock must not be empty")
        ttl_s = as_seconds(ttl)
        if not is_number(ttl_s) or not ttl_s >= TTL_S_MIN:
            raise BadInput(f"invalid ttl {ttl!r}", remedy=f"give a number of seconds, at least {TTL_S_MIN:g}")
        if wait_s is not None:
            wait_s = arguments.seconds("wait_s", wait_s, may_be_zero=True)

        self.lease: Lease | None = None
        self._transport = transport
        self._context = transport.context
        self._name = name
        self._ttl: float = ttl_s
        self._wait_s = wait_s
        self._handle = handle

    async def acquire(self) -> Held:
        """Wait for the lock and start renewing it. After an exception, nothing is held."""
        with self._transport.lifetime().waiting():
            try:
                # A `wait_s` of 0 needs no timeout, because `_contend` then does not wait in the line.
                async with asyncio.timeout(self._wait_s or None) as limit:
                    self.lease = await self._contend()
            except TimeoutError:
                if not limit.expired():
                    raise
        if self.lease is None:
            text = f"the lock {self._name!r} was not acquired within {self._wait_s:g} s"
            raise LockTimeout(text, remedy="try again later, or raise wait_s", detail={"name": self._name})

        self.lease.start()
        held = LiveHeld(self._name, self.lease.revision)
        held.is_valid = self.lease.is_valid
        return held

    async def release(self, error: BaseException | None) -> None:
        """Release the lock, if it was acquired.

        `error` is what the block raised, and is never replaced. If it is None, raise LockLost if the lock was
        lost, or else Unavailable if the store is closed.
        """
        lease = self.lease
        if lease is None:
            return

        lease.stop()
        if not lease.can_be_released:
            if error is None:
                raise lease.lost or store_closed()
            return

        # The delete runs in the background, so that it continues if this wait ends first.
        was_gone: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        deleting = self._context.background.spawn(self._delete(lease, was_gone))
        ended_normally = error is None and lease.lost is None
        wait_s = min(self._ttl, _RELEASE_S) if ended_normally else CLEANUP_S
        outcomes: list[asyncio.Future[Any]] = [was_gone, deleting]
        await asyncio.wait(outcomes, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)

        if error is not None:
            return
        if lease.lost is not None:
            raise lease.lost
        if was_gone.done() and was_gone.result():
            raise row_is_gone(self._name)

    async def _contend(self) -> Lease | None:
        """Compete for the lock and return its lease, or None if that needs a wait and `wait_s` is 0."""
        process = process_id()
        while True:
            contender = Contender(self._transport, self._name, self._ttl)
            try:
                revision = await contender.acquire(wait=self._wait_s != 0)
                if revision is None:
                    return None
                lease = Lease(self._transport, LOCK_TABLE, self._name, revision, self._ttl, self._handle)
                if await lease.confirm(contender.sent_s):
                    return lease
            except Exception, asyncio.CancelledError:
                if process_id() == process:  # A forked child must leave its parent's rows alone.
                    await self._withdraw(contender)
                raise

            # The lease ended before the block began, so nothing has relied on it.
            await self._withdraw(contender)

    async def _withdraw(self, contender: Contender) -> None:
        """Withdraw the contender in the background, and wait briefly for that."""
        await asyncio.wait([self._context.background.spawn(contender.withdraw())], timeout=CLEANUP_S)

    async def _delete(self, lease: Lease, was_gone: asyncio.Future[bool]) -> None:
        """Delete the lock's row, with retries.

        `was_gone` is resolved as soon as the holder has no reason to wait. It is True if the lock is known to
        have been lost before this release.
        """
        release = batch_of(lease.removal())
        # After a delete with an unknown outcome, a missing row does not prove that the lock was lost.
        may_have_deleted = False

        def report(*, is_gone: bool) -> None:
            if not was_gone.done():
                was_gone.set_result(is_gone and not may_have_deleted)

        async def try_delete() -> None:
            nonlocal may_have_deleted
            try:
                await self._context.await_watches()
                await self._transport.commit_urgently(release)
                report(is_gone=False)
            except ConditionFailed:
                report(is_gone=True)
            except OutcomeUnknown:
                may_have_deleted = True
                raise
            except NeumannError:
                if not was_gone.done():
                    report(is_gone=await self._read_shows_loss(lease))
                raise

        await retry_cleanup(try_delete, self._name, self._ttl)

    async def _read_shows_loss(self, lease: Lease) -> bool:
        """Return whether a read shows the loss. Reads work while writes are refused."""
        try:
            return await is_gone(self._transport, self._name, lease.revision)
        except NeumannError:
            return False  # The lease was valid when the block ended.


async def is_gone(transport: Transport, name: str, revision: int) -> bool:
    """Return whether the row of a lock no longer has the revision that its holder wrote."""
    return revision_of(await transport.read(LOCK_TABLE, name, stale=False)) != revision


@asynccontextmanager
async def hold(
    transport: Transport, name: str, ttl: float | timedelta, wait_s: float | timedelta | None
) -> AsyncIterator[Held]:
    """Hold a lock for a block, which is cancelled if the lease ends."""
    lock = Lock(transport, name, ttl, wait_s)
    held = await lock.acquire()
    lease = lock.lease
    holder = asyncio.current_task()
    assert lease is not None and holder is not None
    lease.holder = holder

    earlier_cancellations = holder.cancelling()
    error: BaseException | None = None
    try:
        yield held
    except BaseException as raised:
        error = raised
        raise
    finally:
        if not lease.is_inherited:
            # A lost lease cancels its holder. Unless the task was also cancelled from elsewhere, let
            # `release` raise LockLost in place of that CancelledError.
            only_lease_cancelled = lease.lost is not None and holder.uncancel() <= earlier_cancellations
            was_interrupted = only_lease_cancelled and isinstance(error, asyncio.CancelledError)
            await lock.release(None if was_interrupted else error)
