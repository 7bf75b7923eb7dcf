"""Locks: `async with db.lock("nightly", ttl=10) as held: ...`.

A lock is an expiring row in the table `locks`, held by the client that wrote it while it was absent
(lock_queue.py). The revision of that write is the fencing token. The holder renews the expiry and leaves the
row unchanged.

The client counts its lease from when it sent the last successful request, and the cluster from when it
applied that request, so the client's lease always ends first. A holder can still be suspended between
checking its lease and writing. Only `held.check` protects against that.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from neumann.client import arguments
from neumann.client.held import Held, Lease, row_is_gone
from neumann.client.lock_queue import Contender, persist, removal
from neumann.client.rows import Extend, batch_of
from neumann.client.watch import Watchable
from neumann.env.clock import RealClock
from neumann.env.identity import process_id
from neumann.errors import BadInput, ConditionFailed, LockLost, LockTimeout, NeumannError, OutcomeUnknown
from neumann.format.command import LOCK_TABLE, is_number

__all__ = ["TTL_S_MIN", "Held", "Lock", "hold"]

TTL_S_MIN = 1.0
_RENEW_RETRY_S = 0.1
_RELEASE_S = 10.0
"""How long the end of a block waits for the release. After that, the release continues in the background."""
_CLEANUP_S = 0.5
"""The same after an exception or a cancellation, which an unreachable cluster must not hold up."""


class Lock:
    """One use of a lock: `acquire`, then `release`. `on_loss` is called if the lease ends in between."""

    _table = LOCK_TABLE

    def __init__(self, store: Watchable, name: str, ttl: float, wait_s: float | None) -> None:
        if not (name := arguments.text("name", name)):
            raise BadInput("the name of a lock must not be empty")
        if not is_number(ttl) or not ttl >= TTL_S_MIN:
            raise BadInput(f"invalid ttl {ttl!r}", remedy=f"give a number of seconds, at least {TTL_S_MIN:g}")
        if wait_s is not None:
            wait_s = arguments.seconds("wait_s", wait_s, may_be_zero=True)
        self.on_loss: Callable[[], object] = lambda: None
        self.lost: LockLost | None = None
        self._store = store
        self._name = name
        self._ttl = ttl
        self._wait_s = wait_s
        self._process = process_id()
        self._number = 0
        self._expires_s = 0.0
        self._expires_ns = 0  # for other threads: the time of a blocked event loop may stand still
        self._renewing: asyncio.Task[None] | None = None

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, which must leave its parent's lock alone."""
        return process_id() != self._process

    async def acquire(self) -> Held:
        """Wait for the lock and start renewing it. After an exception, nothing is held."""
        try:
            async with asyncio.timeout(self._wait_s or None) as limit:
                is_held = await self._contend()
        except TimeoutError:
            if not limit.expired():
                raise
            is_held = False
        if not is_held:
            text = f"the lock {self._name!r} was not acquired within {self._wait_s:g} s"
            raise LockTimeout(text, remedy="try again later, or raise wait_s", detail={"name": self._name})
        self._renewing = asyncio.create_task(self._keep_alive())
        held = Lease(self._name, self._number)
        held.is_valid = self._is_valid
        return held

    def _is_valid(self) -> bool:
        is_renewed = self._renewing is not None and self.lost is None and not self.is_inherited
        return is_renewed and RealClock.monotonic_ns() < self._expires_ns

    def _extend(self, sent_s: float) -> None:
        """Count the lease from when a successful request was sent."""
        now_ns, self._expires_s = RealClock.monotonic_ns(), sent_s + self._ttl
        self._expires_ns = now_ns + round((self._expires_s - asyncio.get_running_loop().time()) * 1e9)

    async def release(self, *, check: bool) -> None:
        """Release the lock, if it was acquired. With `check`, raise LockLost unless it was held until now."""
        if self._renewing is None:
            return
        self._renewing.cancel()
        self._renewing = None
        loop = asyncio.get_running_loop()
        if self.lost is None and loop.time() >= self._expires_s:  # the event loop was blocked
            self.lost = self._expired(None)
        was_gone: asyncio.Future[bool] = loop.create_future()
        self._store._background.spawn(self._delete(was_gone))
        wait_s = min(self._ttl, _RELEASE_S) if check and self.lost is None else _CLEANUP_S
        await asyncio.wait([was_gone], timeout=wait_s)
        if check and self.lost is not None:
            raise self.lost
        if check and was_gone.done() and was_gone.result():
            raise row_is_gone(self._name)

    async def _contend(self) -> bool:
        loop = asyncio.get_running_loop()
        while True:
            contender = Contender(self._store, self._name, self._ttl)
            try:
                if (number := await contender.acquire(wait=self._wait_s != 0)) is None:
                    return False
                self._number = number
                self._extend(contender.sent_s)
                if loop.time() >= self._expires_s - self._ttl / 2:  # the response was late
                    await self._renew(loop.time() + self._ttl)
                if loop.time() < self._expires_s:
                    return True
            except LockLost:
                pass  # before the block began, so nothing has relied on the lock: contend again
            except (Exception, asyncio.CancelledError):
                if not self.is_inherited:
                    await self._withdraw(contender)
                raise
            await self._withdraw(contender)

    async def _withdraw(self, contender: Contender) -> None:
        await asyncio.wait([self._store._background.spawn(contender.withdraw())], timeout=_CLEANUP_S)

    async def _keep_alive(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while True:
                await asyncio.sleep(self._expires_s - self._ttl * 2 / 3 - loop.time())
                await self._renew(self._expires_s)
        except LockLost as lost:
            self.lost = lost
            self.on_loss()

    async def _renew(self, deadline_s: float) -> None:
        """Extend the lease, retrying until the deadline. Raises LockLost."""
        loop, cause = asyncio.get_running_loop(), None
        renewal = batch_of([Extend(self._table, self._name, self._number, self._ttl)])
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                while (sent_s := loop.time()) < deadline_s:
                    try:
                        await self._store._commit_urgently(renewal)
                    except ConditionFailed:
                        raise row_is_gone(self._name) from None
                    except NeumannError as error:
                        cause = error
                        await asyncio.sleep(_RENEW_RETRY_S)
                    else:
                        self._extend(sent_s)
                        return
        raise self._expired(cause)

    async def _delete(self, was_gone: asyncio.Future[bool]) -> None:
        """Delete the row, with retries. `was_gone` is set as soon as the holder has no reason to wait."""
        release = batch_of(removal(LOCK_TABLE, self._name, self._number))
        may_be_done = False  # then a missing row proves nothing

        def report(is_gone: bool) -> None:
            if not was_gone.done():
                was_gone.set_result(is_gone and not may_be_done)

        async def attempt() -> None:
            nonlocal may_be_done
            try:
                await self._store._await_watches()
                await self._store._commit_urgently(release)
                report(False)
            except ConditionFailed:
                report(True)
            except OutcomeUnknown:
                may_be_done = True
                raise
            except NeumannError:
                if not was_gone.done():
                    report(await self._is_gone())
                raise

        await persist(attempt, self._name, self._ttl)

    async def _is_gone(self) -> bool:
        """Whether a read shows the loss. Reads work while writes are refused."""
        try:
            row = await self._store.get(LOCK_TABLE, self._name)
        except NeumannError:
            return False  # the lease was valid when the block ended
        return row is None or row.revision != self._number

    def _expired(self, cause: NeumannError | None) -> LockLost:
        reason = cause.message if cause else "the event loop was blocked, or the cluster did not respond"
        text = f"the lock {self._name!r} was lost: it was not renewed for {self._ttl:g} s: {reason}"
        return LockLost(text, detail={"name": self._name})


@asynccontextmanager
async def hold(store: Watchable, name: str, ttl: float, wait_s: float | None) -> AsyncIterator[Held]:
    """Hold a lock for a block, which is cancelled if the lease ends."""
    lock, holder = Lock(store, name, ttl, wait_s), asyncio.current_task()
    assert holder is not None
    held = await lock.acquire()
    lock.on_loss, cancels = holder.cancel, holder.cancelling()
    error: BaseException | None = None
    try:
        yield held
    except BaseException as raised:
        error = raised
        raise
    finally:
        if not lock.is_inherited:
            only_we_cancelled = lock.lost is not None and holder.uncancel() <= cancels
            was_interrupted = only_we_cancelled and isinstance(error, asyncio.CancelledError)
            await lock.release(check=error is None or was_interrupted)
