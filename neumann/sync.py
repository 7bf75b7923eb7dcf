"""The store for programs without asyncio: `with neumann.sync.open("data") as db: ...`.

    with neumann.sync.open("/var/lib/mine") as db:               # in this process, one node
    with neumann.sync.connect("h1:7878,h2:7878") as db:          # a cluster
        db.put("cities", "berlin", {"population": 3_700_000})
        row = db.get("cities", "berlin")

Each method is that of neumann.Store without `await`, with the same guarantees and errors. An event loop in a
background thread does the work. Any number of threads may share one store; their requests travel together. A
forked child makes a thread of its own: a store from `connect` goes on there, one from `open` raises an error.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

import neumann
from neumann.client import Change, Check, Client, Delete, Extend, Held, Put, Row, arguments
from neumann.client.blocking import LocksAndWatches
from neumann.client.rows import Operation, Update
from neumann.embedded import EmbeddedStore
from neumann.env.loop_thread import LoopThread, Turns
from neumann.errors import Unavailable

__all__ = ["Change", "Check", "Delete", "Extend", "Held", "Put", "Row", "Store", "connect", "open"]

P = ParamSpec("P")
T = TypeVar("T")
_ROWS_A_TURN = 1000  # each turn costs a switch of threads


def _blocking(
    method: Callable[Concatenate[neumann.Store, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Store, P], T]:
    """The same method without `await`: same parameters, same docstring."""

    @functools.wraps(method)
    def run(self: Store, /, *args: P.args, **kwargs: P.kwargs) -> T:
        work: Coroutine[Any, Any, T] = getattr(self._store, method.__name__)(*args, **kwargs)
        return self._run(work)

    return run


class Store(LocksAndWatches):
    """A neumann.Store without asyncio. Made by `open` and `connect`; a context manager."""

    def __init__(self, store: EmbeddedStore | Client) -> None:
        self._store: EmbeddedStore | Client = store
        self._updating = Turns()
        self._thread: LoopThread | None = None
        self._of_parent: LoopThread | None = None  # keeps its loop from being deleted in a forked child

    def __enter__(self) -> Self:
        assert self._thread is None, "this store is open already"
        self._thread = LoopThread("neumann.sync")
        try:
            self._run(self._store.__aenter__())
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the store; may be called twice. Every acknowledged write is on disk already."""
        if self._thread is None or not self._thread.is_alive:
            return
        try:
            self._run(self._store.close())
        finally:
            self._end()

    get = _blocking(neumann.Store.get)
    put = _blocking(neumann.Store.put)
    delete = _blocking(neumann.Store.delete)
    tables = _blocking(neumann.Store.tables)
    query = _blocking(neumann.Store.query)
    snapshot = _blocking(neumann.Store.snapshot)
    restore_point = _blocking(neumann.Store.restore_point)
    status = _blocking(neumann.Store.status)
    index = _blocking(neumann.Store.index)

    # The application's generators and callbacks run in the caller's thread. In the store's thread they would
    # stall all other callers, and the renewal of their locks.

    def batch(self, operations: Iterable[Operation]) -> int:
        """Write all operations at one index, or none of them."""
        operations = arguments.items("operations", operations)
        return self._run(self._store.batch(operations))

    def update(self, table: str, key: str, function: Callable[[Any], Any]) -> Any:
        """See neumann.Store.update. `function` runs in the calling thread."""
        update = Update(self._store, table, key)
        with self._updating.turn(f"{update.table}/{update.key}"):
            while True:
                value = function(self._run(update.read()))
                if self._run(update.write(value)):
                    return value

    def delete_all(
        self, table: str, *, prefix: str = "", progress: Callable[[int], None] | None = None
    ) -> int:
        """See neumann.Store.delete_all. `progress` runs in the calling thread."""
        deleted, start = 0, ""
        while True:
            count, start = self._run(self._store._delete_page(table, prefix, start))
            deleted += count
            if count and progress is not None:
                progress(deleted)
            if not start:
                return deleted

    def scan(
        self,
        table: str,
        *,
        start: str = "",
        stop: str = "",
        prefix: str = "",
        limit: int | None = None,
        reverse: bool = False,
        stale: bool = False,
    ) -> Iterator[Row]:
        """Rows in the order of their keys, page by page; each page is of one moment."""
        rows = self._store.scan(
            table, start=start, stop=stop, prefix=prefix, limit=limit, reverse=reverse, stale=stale
        )
        while taken := self._run(_take(rows)):
            yield from taken

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        if self._thread is None:
            work.close()
            raise Unavailable("this store is not open", remedy='use "with neumann.sync.open(path) as db:"')
        if not self._thread.is_alive:
            self._of_parent, self._thread = self._thread, LoopThread("neumann.sync")
        return self._thread.run(work)

    def _end(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.close()


def open(path: str, *, node_id: str = "embedded", **settings: object) -> Store:
    """A store in this process, in the directory `path` (made if it is missing). See neumann.open."""
    return Store(neumann.open(path, node_id=node_id, **settings))


def connect(
    addresses: str,
    *,
    timeout_s: float = 10.0,
    token: str = "",
    ca_file: str = "",
    cert_file: str = "",
    key_file: str = "",
) -> Store:
    """A client of the cluster that listens at these addresses; see neumann.connect."""
    client = neumann.connect(
        addresses, timeout_s=timeout_s, token=token, ca_file=ca_file, cert_file=cert_file, key_file=key_file
    )
    return Store(client)


async def _take(rows: AsyncIterator[Row]) -> list[Row]:
    taken: list[Row] = []
    async for row in rows:
        taken.append(row)
        if len(taken) == _ROWS_A_TURN:
            break
    return taken
