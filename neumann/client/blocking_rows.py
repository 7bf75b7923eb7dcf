"""Updates, scans, watches and locks for neumann.sync."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from neumann.client.arguments import count, items
from neumann.client.blocking_client import Runner
from neumann.client.blocking_queue import SyncQueue
from neumann.client.blocking_transaction import BlockingTransactions
from neumann.client.locks import Held, Lock
from neumann.client.models import M
from neumann.client.rows import Row, Rows, Update
from neumann.client.store import Store
from neumann.client.tables import SyncTable
from neumann.client.watch import Change
from neumann.env.loop_thread import Turns
from neumann.errors import ConditionFailed, NeumannError, OutcomeUnknown, Unavailable

T = TypeVar("T")
_ROWS_A_TURN = 1000  # each fetch costs a thread switch


class BlockingRows(BlockingTransactions):
    """The base of neumann.sync.Store, which provides the async store and the event loop."""

    _store: Store
    _updating: Turns

    def table(self, name: str, model: type[M]) -> SyncTable[M]:
        """The table with values of a dataclass or a pydantic model; see neumann.Store.table."""
        return SyncTable(self, name, model)

    def queue(self, name: str) -> SyncQueue:
        """The job queue with this name; see neumann.Store.queue."""
        return SyncQueue(self, name)

    def get_many(self, table: str, keys: Iterable[str], *, stale: bool = False) -> list[Row | None]:
        """The row or None for each key, in their order; see neumann.Store.get_many."""
        return self._run(self._store.get_many(table, items("keys", keys), stale=stale))

    def update(
        self, table: str, key: str, function: Callable[[Any], Any], *, keep_expiry: bool = False
    ) -> Any:
        """See neumann.Store.update. `function` runs in the calling thread."""
        rows, run = self._rows()  # after a fork, this drops the turns of the parent's threads
        update = Update(rows, table, key, keep_expiry)
        with self._updating.turn(f"{update.table}/{update.key}"):
            while True:
                value = function(run(update.read()))
                if run(update.write(value)):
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
        remaining = count("limit", limit)
        while True:  # a generator that stayed suspended would be closed by the caller's own event loop
            store, run = self._rows()
            rows = store.scan(
                table,
                start=start,
                stop=stop,
                prefix=prefix,
                after=after,
                limit=_ROWS_A_TURN if remaining is None else min(remaining, _ROWS_A_TURN),
                reverse=reverse,
                stale=stale,
            )
            yield from (taken := run(_take(rows)))
            if len(taken) < _ROWS_A_TURN or remaining == _ROWS_A_TURN:
                return
            after, remaining = taken[-1].key, remaining and remaining - _ROWS_A_TURN

    def watch(
        self, table: str, *, prefix: str = "", since: int | None = None, with_rows: bool = False
    ) -> SyncWatch:
        """Each put and delete in a table, once and in order; see neumann.Store.watch.

        The watch starts before this call returns. Iterating blocks until the next change, or until any
        thread calls its `close`."""
        changes = self._store.watch(table, prefix=prefix, since=since, with_rows=with_rows)
        if since is None:
            self._run(self._store._await_watches())
        return SyncWatch(self, changes)

    @contextmanager
    def lock(self, name: str, *, ttl: float = 10.0, wait_s: float | None = None) -> Iterator[Held]:
        """A cluster-wide lock; see neumann.Store.lock.

        A thread cannot be interrupted, so a long block tests `held.is_lost`. Its end then raises LockLost."""
        lock = Lock(self._store, name, ttl, wait_s)
        try:
            yield self._run(lock.acquire())
        except BaseException:  # also a KeyboardInterrupt just after the lock was acquired
            if not lock.is_inherited:
                with suppress(Unavailable):  # the store was closed, and the lock expires
                    self._release(lock.release(check=False))
            raise
        if not lock.is_inherited:
            self._release(lock.release(check=True))

    def _release(self, work: Coroutine[Any, Any, None]) -> None:
        self._run(work)

    def lead(self, name: str, function: Callable[[Held], T], *, ttl: float = 10.0) -> T:
        """See neumann.Store.lead. `function` runs in this thread, and must return once `held.is_lost`."""
        while True:
            try:
                with self.lock(name, ttl=ttl) as held:
                    try:
                        return function(held)
                    except ConditionFailed:
                        self._run(self._store._raise_if_lost(held))
                        raise
            except NeumannError as error:
                self._run(self._store._step_down(name, error))

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the store's event loop and wait for it. An interrupt cancels it."""
        raise NotImplementedError

    def _rows(self) -> tuple[Rows, Runner]:
        """The row methods that are fastest for this thread, and what runs their coroutines."""
        raise NotImplementedError


class SyncWatch(Iterator[Change]):
    """The changes of a watch of `neumann.sync`. One thread iterates, and any thread may call `close`."""

    def __init__(self, store: BlockingRows, changes: AsyncIterator[Change]) -> None:
        self._store, self._changes = store, changes
        self._is_closed = False
        self._waiting: asyncio.Task[Any] | None = None

    def __next__(self) -> Change:
        if self._is_closed or (change := self._store._run(self._next())) is None:
            raise StopIteration
        return change

    def close(self) -> None:
        """End the iteration without an error, also if it is waiting for a change."""
        self._is_closed = True
        if self._waiting is not None:
            with suppress(Unavailable, OutcomeUnknown):  # closing the store has ended the wait
                self._store._run(self._interrupt())

    async def _next(self) -> Change | None:
        self._waiting = asyncio.current_task()  # set first, so either `close` sees it or this sees the flag
        try:
            return None if self._is_closed else await anext(self._changes, None)
        except asyncio.CancelledError:
            if not self._is_closed:
                raise
            return None
        finally:
            self._waiting = None

    async def _interrupt(self) -> None:
        if self._waiting is not None:
            self._waiting.cancel()


async def _take(rows: AsyncIterator[Row]) -> list[Row]:
    return [row async for row in rows]
