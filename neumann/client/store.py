"""`Store`: what `neumann.open` and `neumann.connect` both give."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from neumann.client.locks import Held, hold
from neumann.client.watch import Watchable


class Store(Watchable):
    """Rows and locks. Errors are the classes of errors.py."""

    def lock(self, name: str, *, ttl: float = 10.0) -> AbstractAsyncContextManager[Held]:
        """A lock that one program in the cluster can hold at a time: `async with db.lock("nightly") as
        held:`.

        If the holder dies, the next one gets it after at most `ttl` seconds. If the lock is lost while the
        block runs, because no node could be reached for so long, the block is cancelled and raises
        LockLost."""
        return hold(self, name, ttl)
