"""`Store`: the common interface of `neumann.open` and `neumann.connect`."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from neumann.client.locks import Held, hold
from neumann.client.watch import Watchable


class Store(Watchable):
    """Rows, watches and locks. Methods raise the classes of `neumann.errors`."""

    def lock(
        self, name: str, *, ttl: float = 10.0, wait_s: float | None = None
    ) -> AbstractAsyncContextManager[Held]:
        """A cluster-wide lock: `async with db.lock("nightly") as held:`.

        Waiters are served in order of arrival. After `wait_s` seconds the wait raises LockTimeout; 0 tries
        once. If the holder dies, the lock expires after `ttl` seconds.

        A block that ends without an error held the lock throughout. If the lock is lost, the block is
        cancelled and raises LockLost."""
        return hold(self, name, ttl, wait_s)
