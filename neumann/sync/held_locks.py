"""The locks that each thread of the application holds, so that its long waits end when one is lost.

A lost lock cancels an async block, but a thread cannot be cancelled. It can test `held.is_lost` between two
calls, but not while one of them waits for a change, a job or another lock. Such a call outlasts an outage,
and would then continue beside the lock's next holder.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from neumann.client.locks.held import lock_lost
from neumann.client.locks.lease import Lease
from neumann.env.threads import ThreadList
from neumann.errors import LockLost

_POLL_S = 0.1
"""How often a wait tests the locks. They may belong to another store, which has its own event loop."""

_leases = ThreadList[Lease]()


@contextmanager
def holding(lease: Lease) -> Iterator[None]:
    """Count a lock's lease as the calling thread's for a block."""
    leases = _leases.items  # A framework may end the block in another thread.
    leases.append(lease)
    try:
        yield
    finally:
        leases.remove(lease)


def own_leases() -> list[Lease]:
    """Return the leases of the locks whose blocks the calling thread is in.

    A forked child has none. A lock does not count once the program has given it up by closing its store.
    """
    return [lease for lease in _leases.items if not (lease.is_inherited or lease.is_closed)]


def first_loss(leases: Sequence[Lease]) -> LockLost | None:
    """Return the error for the first of these leases that is no longer valid, or None if all are."""
    for lease in leases:
        if not lease.is_valid():
            return lease.lost or lock_lost(lease.key, "it is no longer renewed")
    return None


async def cancel_on_loss[T](leases: Sequence[Lease], work: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `work()`. If one of the leases is lost first, cancel it and raise LockLost."""
    if (loss := first_loss(leases)) is not None:
        raise loss

    async def cancel_when_lost(task: asyncio.Task[object]) -> LockLost:
        while (loss := first_loss(leases)) is None:
            await asyncio.sleep(_POLL_S)
        task.cancel()
        return loss

    working = asyncio.current_task()
    assert working is not None
    watching = asyncio.create_task(cancel_when_lost(working))
    try:
        return await work()
    except asyncio.CancelledError:
        if watching.done() and not watching.cancelled():
            raise watching.result() from None
        raise
    finally:
        watching.cancel()
