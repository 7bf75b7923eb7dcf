"""Updates, scans, watches and locks for neumann.sync."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from neumann.client.arguments import items
from neumann.client.blocking_transaction import BlockingTransactions
from neumann.client.locks import Held, Lock
from neumann.client.models import M
from neumann.client.rows import Row, Update
from neumann.client.store import Store
from neumann.client.tables import SyncTable
from neumann.client.watch import Change
from neumann.env.loop_thread import LoopThread, Turns
from neumann.errors import Unavailable

T = TypeVar("T")
_ROWS_A_TURN = 1000  # each fetch costs a thread switch


class BlockingRows(BlockingTransactions):
    """The base of neumann.sync.Store, which provides the async store and the event loop."""

    _store: Store
    _updating: Turns

    def table(self, name: str, model: type[M]) -> SyncTable[M]:
        """The table with values of a dataclass or a pydantic model; see neumann.Store.table."""
        return SyncTable(self, name, model)

    def get_many(self, table: str, keys: Iterable[str], *, stale: bool = False) -> list[Row | None]:
        """The row or None for each key, in their order; see neumann.Store.get_many."""
        return self._run(self._store.get_many(table, items("keys", keys), stale=stale))

    def update(
        self, table: str, key: str, function: Callable[[Any], Any], *, keep_expiry: bool = False
    ) -> Any:
        """See neumann.Store.update. `function` runs in the calling thread."""
        update = Update(self._store, table, key, keep_expiry)
        self._running_thread()  # after a fork, this drops the turns of the parent's threads
        with self._updating.turn(f"{update.table}/{update.key}"):
            while True:
                value = function(self._run(update.read()))
                if self._run(update.write(value)):
                    return value

    def increment(self, table: str, key: str, by: int = 1, *, expires_in: float | None = None) -> int:
        """Add to a counter, and return its new value; see neumann.Store.increment."""
        return self._run(self._store.increment(table, key, by, expires_in=expires_in))

    def scan(
        self,
        table: str,
        *,
        start: str = "",
        stop: str = "",
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
        stale: bool = False,
    ) -> Iterator[Row]:
        """Rows in key order. See neumann.Store.scan."""
        rows = self._store.scan(
            table,
            start=start,
            stop=stop,
            prefix=prefix,
            after=after,
            limit=limit,
            reverse=reverse,
            stale=stale,
        )
        while taken := self._run(_take(rows)):
            yield from taken

    def watch(
        self, table: str, *, prefix: str = "", since: int | None = None, with_rows: bool = False
    ) -> Iterator[Change]:
        """Each put and delete in a table, once and in order; see neumann.Store.watch.

        The watch starts before this call returns. Iterating blocks until the next change."""
        changes = self._store.watch(table, prefix=prefix, since=since, with_rows=with_rows)
        if since is None:
            self._run(self._store._await_watches())
        return self._iterate(changes)

    @contextmanager
    def lock(self, name: str, *, ttl: float = 10.0, wait_s: float | None = None) -> Iterator[Held]:
        """A cluster-wide lock; see neumann.Store.lock.

        A thread cannot be interrupted, so if the lock is lost, the end of the block raises LockLost."""
        lock = Lock(self._store, name, ttl, wait_s)
        try:
            yield self._run(lock.acquire())
        except BaseException:  # also a KeyboardInterrupt just after the lock was acquired
            if not lock.is_inherited:
                with suppress(Unavailable):  # the store was closed, and the lock expires
                    self._run(lock.release(check=False))
            raise
        if not lock.is_inherited:
            self._run(lock.release(check=True))

    def _iterate(self, changes: AsyncIterator[Change]) -> Iterator[Change]:
        while (change := self._run(_next(changes))) is not None:
            yield change

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the store's event loop and wait for it. An interrupt cancels it."""
        raise NotImplementedError

    def _running_thread(self) -> LoopThread:
        raise NotImplementedError


async def _next(changes: AsyncIterator[Change]) -> Change | None:
    return await anext(changes, None)


async def _take(rows: AsyncIterator[Row]) -> list[Row]:
    taken: list[Row] = []
    async for row in rows:
        taken.append(row)
        if len(taken) == _ROWS_A_TURN:
            break
    return taken
