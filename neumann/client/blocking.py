"""Locks and watches for neumann.sync."""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from neumann.client.locks import Held
from neumann.client.store import Store
from neumann.client.watch import Change

T = TypeVar("T")


class LocksAndWatches:
    """The base of neumann.sync.Store, which provides the async store and the event loop."""

    _store: Store

    def watch(
        self, table: str, *, prefix: str = "", since: int | None = None, with_rows: bool = False
    ) -> Iterator[Change]:
        """Each put and delete in a table, once and in order; see neumann.Store.watch. Waits for the next
        one."""
        changes = self._store.watch(table, prefix=prefix, since=since, with_rows=with_rows)
        while (change := self._run(_next(changes))) is not None:
            yield change

    @contextmanager
    def lock(self, name: str, *, ttl: float = 10.0) -> Iterator[Held]:
        """See neumann.Store.lock. Nobody can interrupt this thread: if the lock is lost, the end of the block
        raises LockLost."""
        lock = self._store.lock(name, ttl=ttl)
        held = self._run(lock.__aenter__())
        try:
            yield held
        finally:
            self._run(lock.__aexit__(None, None, None))

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the store's event loop and wait for it. An interrupt cancels it."""
        raise NotImplementedError


async def _next(changes: AsyncIterator[Change]) -> Change | None:
    return await anext(changes, None)
