"""The store for programs without asyncio: `with neumann.sync.open("data") as db: ...`.

    with neumann.sync.open("/var/lib/mine") as db:               # in this process, one node
    with neumann.sync.connect("h1:7878,h2:7878") as db:          # a cluster
        db.put("cities", "berlin", {"population": 3_700_000})
        row = db.get("cities", "berlin")

Each method is that of neumann.Store without `await`, with the same guarantees and errors. An event loop in a
background thread does the work, except for single requests that the calling thread can send itself. Any
number of threads may share one store; their requests are batched.
Clients and shared stores also work in a forked child, where an in-process store raises an error.

Without `with`, a store stays open until `close` or the end of the program. Calls of `open` with the same
directory and settings share one store, which closes with its last handle. An in-process store that is no
longer referenced is also closed before another one opens.
"""

from __future__ import annotations

import atexit
import functools
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar

import neumann
from neumann.client import Change, Check, Client, Delete, Extend, Held, Put, Row, arguments
from neumann.client.blocking_client import BlockingClient, BlockingLink, Runner, finish
from neumann.client.blocking_rows import BlockingRows
from neumann.client.row_cache import MISS
from neumann.client.rows import Operation, Rows, keeping
from neumann.config import SecurityConfig
from neumann.embedded import sharing
from neumann.env.blocking_connection import can_block
from neumann.env.loop_thread import Caller, LoopThread, Turns
from neumann.env.mutex import Mutex
from neumann.env.threads import check_gevent
from neumann.errors import NotLeader, Unavailable
from neumann.format import command
from neumann.machine.outcome import index_of

if TYPE_CHECKING:
    from neumann.embedded.in_process import EmbeddedStore
    from neumann.embedded.shared import SharedStore
    from neumann.env.owner import PathLike
    from neumann.format.status import Status

__all__ = ["Change", "Check", "Delete", "Extend", "Held", "Put", "Row", "Store", "connect", "open"]

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[neumann.Store, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Store, P], T]:
    """The same method without `await`: same parameters, same docstring."""

    @functools.wraps(method)
    def run(self: Store, /, *args: P.args, **kwargs: P.kwargs) -> T:
        work: Coroutine[Any, Any, T] = getattr(self._store, method.__name__)(*args, **kwargs)
        return self._run(work)

    return run


class Store(BlockingRows):
    """A neumann.Store without asyncio. Created by `open` and `connect`; a context manager."""

    _caller: Caller | None = None

    def __init__(self, store: EmbeddedStore | Client) -> None:
        self._store: EmbeddedStore | Client = store
        self._in_process = None if isinstance(store, Client) else store
        self._updating = Turns()
        self._opening = Mutex()
        self._is_closed = False
        self._thread: LoopThread | None = None
        self._link: BlockingLink | None = None
        self._inherited: list[LoopThread] = []  # a forked child must not delete its parent's loop

    def __enter__(self) -> Self:
        self._is_closed = False
        self._running_thread()
        return self

    def __exit__(self, _kind: object = None, raised: BaseException | None = None, *_: object) -> None:
        with keeping(raised):
            self.close()

    def close(self) -> None:
        """Close the store; may be called twice. Every acknowledged write is already on disk. The last `close`
        of a protected store without peers raises Unavailable if the repository lacks some of them."""
        atexit.unregister(self.close)
        with self._opening:
            thread, self._thread, self._is_closed = self._thread, None, True
            if self._link is not None:
                self._link.close()
        if thread is not None and not thread.is_alive:
            self._inherited.append(thread)
        elif thread is not None:
            try:
                if isinstance(self._store, Client) or not self._inherited:
                    thread.run(self._store.close())
            finally:
                thread.close()

    ready = _blocking(neumann.Store.ready)
    tables = _blocking(neumann.Store.tables)
    query = _blocking(neumann.Store.query)
    snapshot = _blocking(neumann.Store.snapshot)
    backup = _blocking(neumann.Store.backup)
    restore_point = _blocking(neumann.Store.restore_point)
    wait_protected = _blocking(neumann.Store.wait_protected)
    index = _blocking(neumann.Store.index)

    def status(self) -> Status:
        """See neumann.Store.status. As a client's first call, it does not wait for a leader."""
        with self._opening:
            if self._thread is None and not self._is_closed and type(self._store) is Client:
                self._use(LoopThread("neumann.sync"))
                atexit.register(self.close)
        return self._run(self._store.status())

    def get(self, table: str, key: str, *, stale: bool = False) -> Row | None:
        """The row, or None. Linearizable unless `stale`."""
        if (link := self._link) is not None and type(table) is type(key) is str and not self._is_closed:
            cached = link.client._row_cache().find(table, key, stale)
            if cached is not MISS:  # a coroutine would double the cost of a hit
                return Row(table, key, command.unpack_value(cached[0]), *cached[1:]) if cached else None
        rows, run = self._rows()
        if self._in_process is not None:  # a switch of threads costs many times the read
            table, key = arguments.text("table", table), arguments.text("key", key)
            version = self._in_process._read_in_thread(table, key)
            if version is None:
                return None
            if isinstance(version, tuple):
                return Row(table, key, command.unpack_value(version[0] or b""), version[1], version[2])
        return run(rows.get(table, key, stale=stale))

    def put(
        self,
        table: str,
        key: str,
        value: Any,
        *,
        if_absent: bool = False,
        if_revision: int | None = None,
        expires_in: float | None = None,
    ) -> int:
        """Write a row; returns its revision. See neumann.Store.put."""
        thread = self._running_thread()
        if self._in_process is not None and not if_absent and if_revision is None and expires_in is None:
            raw = command.encode(command.put(table, key, command.pack_value(value)))
            is_alone = not thread.calls
            try:
                return index_of(*thread.call(self._in_process._submit, raw, is_alone))
            except NotLeader:  # nothing was written
                pass
        rows, run = self._rows()
        return run(
            rows.put(table, key, value, if_absent=if_absent, if_revision=if_revision, expires_in=expires_in)
        )

    def delete(self, table: str, key: str, *, if_revision: int | None = None) -> int:
        """Remove a row; returns the index of the delete."""
        rows, run = self._rows()
        return run(rows.delete(table, key, if_revision=if_revision))

    # The application's generators and callbacks run in the caller's thread. In the store's thread they would
    # stall all other callers, and the renewal of their locks.

    def batch(self, operations: Iterable[Operation]) -> int:
        """Write all operations at one index, or none of them."""
        operations = arguments.items("operations", operations)
        rows, run = self._rows()
        return run(rows.batch(operations))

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

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            thread = self._running_thread()
        except BaseException:
            work.close()
            raise
        return thread.run(work, self._caller)

    def _rows(self) -> tuple[Rows, Runner]:
        self._running_thread()
        if (link := self._link) is None or link.is_contended:
            return self._store, self._run
        return BlockingClient(link, self._run), finish

    def _running_thread(self) -> LoopThread:
        """The store's thread. The first call opens the store, and a forked child starts its own thread."""
        if (thread := self._thread) is not None and thread.is_alive:
            return thread
        with self._opening:
            if self._is_closed:
                raise _not_open()
            if self._thread is None:
                return self._use(self._open())
            if self._thread.is_alive:
                return self._thread
            self._inherited.append(self._thread)
            self._in_process, self._updating = None, Turns()
            return self._use(LoopThread("neumann.sync"))

    def _use(self, thread: LoopThread) -> LoopThread:
        if isinstance(self._store, Client) and can_block():
            self._link = BlockingLink(self._store, thread)
        self._thread = thread
        return thread

    def _open(self) -> LoopThread:
        thread = LoopThread("neumann.sync")
        try:
            thread.run(self._store.__aenter__())
        except BaseException:
            thread.close()
            raise
        if self._in_process is None:  # it may serve peers or a port, even without a reference
            atexit.register(self.close)
        return thread


class _Handle(Store):
    """What `open` returns: one user of a store that other handles may share (embedded/sharing.py)."""

    _caller: Caller

    def __init__(self, store: EmbeddedStore | SharedStore) -> None:
        super().__init__(store)
        self._unopened = store
        self._join()

    def _join(self) -> None:
        self._open_store = sharing.join(self, self._unopened, Store)
        self._owner: Store = self._open_store.blocking
        self._store, self._thread, self._is_closed = self._owner._store, None, False
        self._caller = Caller()

    def __enter__(self) -> Self:
        if self._is_closed or self._owner._is_closed:
            self._join()
        self._running_thread()
        return self

    def close(self) -> None:
        self._is_closed = True
        self._open_store.leave(self)
        if (thread := self._owner._thread) is not None:  # it stays open for other handles
            thread.dismiss(self._caller)

    def _release(self, work: Coroutine[Any, Any, None]) -> None:
        self._owner._run(work)  # also after `close`, for the sake of the other handles

    def _running_thread(self) -> LoopThread:
        if self._is_closed:
            raise _not_open()
        if self._thread is None:
            sharing.close_unreferenced()
        if (thread := self._owner._running_thread()) is not self._thread:
            self._in_process, self._updating = self._owner._in_process, self._owner._updating
            self._link = self._owner._link
            self._open_store.files = self._open_store.files or sharing.file_ids(self._open_store.directory[1])
            self._thread = thread
        return thread


def _not_open() -> Unavailable:
    return Unavailable(
        "this store is not open", remedy="it was closed; open it again", detail={"unusable": True}
    )


def open(
    path: PathLike,
    *,
    node_id: str = "embedded",
    listen: str = "",
    advertise: str = "",
    peers: Mapping[str, str] | Sequence[str] | None = None,
    admin_listen: str = "",
    protect: PathLike = "",
    shared: bool | None = None,
    restore_if_missing: bool = False,
    wait_s: float = 30.0,
    timeout_s: float = neumann._TIMEOUT_S,
    row_cache_bytes: int = neumann._ROW_CACHE_BYTES,
    **settings: object,
) -> Store:
    """The store in the directory `path`; see neumann.open.

    A shared store is open when this returns. An in-process store opens with `with`, or at its first call.
    If this process has it open with the same settings, the result is another handle of that store."""
    check_gevent(needs_threads=True, runs_node=False)
    opened = neumann.open(
        path,
        node_id=node_id,
        listen=listen,
        advertise=advertise,
        peers=peers,
        admin_listen=admin_listen,
        protect=protect,
        shared=shared,
        restore_if_missing=restore_if_missing,
        wait_s=wait_s,
        timeout_s=timeout_s,
        row_cache_bytes=row_cache_bytes,
        **settings,
    )
    handle = _Handle(opened)
    if isinstance(opened, Client):
        try:
            was_open = handle._owner._thread is not None
            handle._running_thread()
            if was_open and opened._options.config.security != SecurityConfig():
                handle._run(_attach_once(opened))
        except BaseException as error:
            handle.__exit__(type(error), error)
            raise
    return handle


async def _attach_once(store: SharedStore) -> None:
    """The node reads its certificates and token files again for each application that attaches."""
    async with store:
        pass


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
