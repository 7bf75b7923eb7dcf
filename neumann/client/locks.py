"""Locks, on top of rows that expire: `async with db.lock("nightly", ttl=10) as held: ...`.

A lock is a row in the table `locks`. Whoever writes it while it is absent holds the lock; the revision of
that write is the lock's number, and rises with each holder. The row expires, so a holder that dies loses the
lock. A living one renews the time and leaves the row as it is. Those who wait watch the table.

A holder may have lost the lock before it notices, as after a long pause of its process. So writes that only
the holder may do go into a batch with `held.check`: the cluster refuses them once somebody else has had the
lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import NamedTuple

from neumann.client.rows import Check, Extend
from neumann.client.watch import Watchable
from neumann.errors import (
    BadInput,
    Compacted,
    ConditionFailed,
    LockLost,
    NeumannError,
    OutcomeUnknown,
    Unavailable,
)
from neumann.format.command import is_number

TABLE = "locks"
TTL_S_MIN = 1.0


class Held(NamedTuple):
    """A lock that is held. `number` is above those of all earlier holders."""

    name: str
    number: int

    @property
    def check(self) -> Check:
        """Put this into a batch: it is refused if somebody else has had the lock since."""
        return Check(TABLE, self.name, if_revision=self.number)


@asynccontextmanager
async def hold(store: Watchable, name: str, ttl: float) -> AsyncIterator[Held]:
    """See Store.lock."""
    if not is_number(ttl) or not ttl >= TTL_S_MIN:
        raise BadInput(
            f"a lock can't have {ttl!r} s", remedy=f"give a number of seconds, from {TTL_S_MIN:g} on"
        )
    held, begun_s = await _take(store, name, ttl)
    holder = asyncio.current_task()
    assert holder is not None
    cancels = holder.cancelling()
    renewing = asyncio.create_task(_renew(store, held, ttl, begun_s, holder))
    try:
        yield held
    except asyncio.CancelledError:
        if not renewing.done() or holder.cancelling() > cancels + 1:  # somebody else cancels the block
            raise
    finally:
        is_lost = renewing.done()
        renewing.cancel()
        if is_lost:
            holder.uncancel()
        else:
            with suppress(ConditionFailed, Unavailable, OutcomeUnknown):  # it expires by itself
                await store.delete(TABLE, name, if_revision=held.number)
    if is_lost:
        raise LockLost(f"the lock {name} was lost: it could not be renewed for {ttl:g} s")


async def _take(store: Watchable, name: str, ttl: float) -> tuple[Held, float]:
    """Wait for the lock. Returns it, and a time before which it was not written."""
    while True:
        begun_s = asyncio.get_running_loop().time()
        try:
            number = await store.put(TABLE, name, {}, if_absent=True, expires_in=ttl)
            return Held(name, number), begun_s
        except ConditionFailed:
            with suppress(Compacted):
                await _wait_until_free(store, name)


async def _wait_until_free(store: Watchable, name: str) -> None:
    index = await store.index()
    if await store.get(TABLE, name) is None:
        return
    async with aclosing(store.watch(TABLE, prefix=name, since=index)) as changes:
        async for change in changes:
            if change.key == name and change.is_delete:
                return


async def _renew(
    store: Watchable, held: Held, ttl: float, renewed_s: float, holder: asyncio.Task[object]
) -> None:
    """Renew the time until this is cancelled. If it fails for `ttl`, or somebody took the lock away, cancel
    the holder."""
    loop = asyncio.get_running_loop()
    renewal = [Extend(TABLE, held.name, if_revision=held.number, expires_in=ttl)]
    try:
        while True:
            async with asyncio.timeout_at(renewed_s + ttl):
                await asyncio.sleep(ttl / 3)
                begun_s = loop.time()
                try:
                    await store.batch(renewal)
                    renewed_s = begun_s
                except ConditionFailed:
                    raise
                except NeumannError:  # it is tried again until the time is over
                    continue
    except (TimeoutError, ConditionFailed):
        holder.cancel()
