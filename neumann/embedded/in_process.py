"""The store inside your own process: `async with neumann.open("data") as db: ...`.

It is one node with the code and the guarantees of a server: a write is on disk when `put` returns. A server
can run on the directory later, and the same tools back it up and restore it. The node runs on the caller's
event loop and has no port. For several processes, peers or backups, see shared.py.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Self, TypeVar

from neumann.client import Store, arguments
from neumann.config import Config, NodeConfig
from neumann.embedded import protection_note
from neumann.embedded.options import not_open
from neumann.env.identity import process_id
from neumann.env.io_thread import interrupted
from neumann.errors import (
    BadInput,
    InUse,
    NeumannError,
    NotLeader,
    OutcomeUnknown,
    StorageFailed,
    Unavailable,
)
from neumann.format import command
from neumann.format.status import Status
from neumann.machine.outcome import index_of
from neumann.node.direct import DirectWrites, Response, read_now
from neumann.node.forwarding import REQUEST_TIMEOUT_S
from neumann.node.node import Node
from neumann.query.statement import Params, QueryResult
from neumann.replica.responses import end_all
from neumann.runtime import real_env
from neumann.store.table_reader import COLD, PeekResult

log = logging.getLogger(__name__)

NODE_ID = "embedded"
_READS_PER_YIELD = 128
"""A direct read never suspends. A caller that polls a row must not starve the node, which shares its loop."""
_T = TypeVar("_T")
_holders: dict[str, int] = {}
"""The real path of each open store -> the process that opened it."""


class EmbeddedStore(Store):
    """A Store whose node runs in this process. Created by `neumann.open`. Without `timeout_s`, a query or a
    snapshot has only the node's own limits."""

    def __init__(self, path: str, config: Config | None = None, timeout_s: float | None = None) -> None:
        self._limit_s, self._timeout_s = timeout_s, timeout_s or REQUEST_TIMEOUT_S
        config = config or Config()
        own = NodeConfig(config.node.id or NODE_ID, path, listen="", admin_listen="")
        self._config = replace(config, node=own)
        self._key_file = config.backup.encryption_key_file
        self._node: Node | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = 0
        self._writes: DirectWrites
        self._direct_reads = 0
        self._interrupt: StorageFailed | None = None
        self._real_path = ""

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._node is not None:
            self._own_node()
            return self
        self._loop, self._writes = asyncio.get_running_loop(), DirectWrites(self._timeout_s)
        self._process, self._interrupt = process_id(), None
        self._real_path = os.path.realpath(self._config.node.data_dir)
        try:
            self._node = await Node.start(self._config, real_env(), bootstrap=True)
        except InUse as error:
            explain_lock(error)
            if _holders.get(self._real_path) == self._process:
                error.message = f"{self._config.node.data_dir} is already open in this program"
                error.remedy = "use that store, close it first, or pass shared=True to every open"
                error.args, error.detail["this_process"] = (error.message,), True
            raise
        _holders[self._real_path] = self._process
        try:
            if warning := protection_note.warning(self._node.env.disk, self._config):
                log.warning("%s", warning)
            await self._node.barrier()
            await self._node.host.running_replica().expiry.catch_up()
        except BaseException:
            await self.close()
            raise
        return self

    async def close(self) -> None:
        """Stop the node. Every acknowledged write is on disk already, unless the directory was deleted or
        replaced: then this raises StorageFailed."""
        if self._node is not None:
            node = self._own_node()
            try:
                await self._background.drain()
            finally:
                self._node = None
                _holders.pop(self._real_path, None)
                await end_all(node.stop, self._writes.close)

    @property
    def node(self) -> Node:
        """The node of this store; Unavailable while the store is not open."""
        if self._node is None:
            raise not_open()
        return self._node

    def _own_node(self) -> Node:
        node = self.node
        if asyncio.get_running_loop() is not self._loop or process_id() != self._process:
            raise Unavailable(
                "this store was opened in another event loop, or before a fork",
                remedy="open it where you use it, or pass shared=True",
                detail={"unusable": True},
            )
        return node

    @property
    def _has_failed(self) -> bool:
        return (node := self._node) is not None and node.failed.done()

    def _serving_node(self) -> Node:
        node = self._own_node()
        if (interrupt := self._interrupt) is not None:
            text = f"this store has stopped: {interrupt.message}"
            raise Unavailable(text, remedy=interrupt.remedy, detail={**interrupt.detail, "unusable": True})
        return node

    async def _call(
        self, work: Awaitable[_T], late: type[NeumannError] = Unavailable, wait_s: float = 0.0
    ) -> _T:
        """Await a call of the node. `late` is raised if it takes `timeout_s` longer than `wait_s`."""
        try:
            if self._limit_s is None:
                return await work
            async with asyncio.timeout(self._limit_s + wait_s):
                return await work
        except TimeoutError:
            raise late(f"no result within {self._timeout_s:g} s", remedy="pass a larger timeout_s") from None
        except OSError as error:
            raise StorageFailed(f"{self._config.node.data_dir}: {error}", remedy="check the disk") from error
        except Unavailable:
            if self._node is None:  # a stopped node knows only why it has no replica
                raise Unavailable("the store was closed during this call", remedy="open it again") from None
            raise

    def _writing_node(self) -> Node:
        node = self._serving_node()
        node.host.check_directory_if_overdue()
        return node

    async def write(self, raw: bytes) -> int:
        """Commit one encoded command (format/command.py); returns its index."""
        if not isinstance(raw, bytes | bytearray | memoryview):  # the proposer would stop the node
            raise BadInput(f"an encoded command must be bytes, not {type(raw).__name__}")
        if self._starting_watches:
            await self._await_watches()
        return await self._commit(raw)

    async def tables(self, *, stale: bool = False) -> list[str]:
        return await self._call(self._serving_node().tables(stale))

    async def _query(self, sql: str, params: Params, stale: bool, rows_max: int | None) -> QueryResult:
        return await self._call(self._serving_node().query(sql, params, stale=stale, rows_max=rows_max))

    async def snapshot(self) -> dict[str, Any]:
        return await self._call(self._serving_node().snapshot(), OutcomeUnknown)

    async def restore_point(self, name: str) -> dict[str, Any]:
        name = arguments.text("name", name)
        return await self._call(self._serving_node().restore_point(name), OutcomeUnknown)

    async def status(self) -> Status:
        return Status(await self._call(self._own_node().status()))

    async def _operation(self, name: str, inputs: Mapping[str, object]) -> Mapping[str, Any]:
        return await self._call(self._serving_node().admin.run(name, **inputs))

    async def _validate(self, since: int, spans: Sequence[Any], rows: Sequence[Any]) -> bool:
        return await self._call(self._serving_node().transactions.validate(since, spans, rows))

    async def _commit_if(self, plain: command.Command, since: int, spans: Sequence[Any]) -> int:
        ranged = await self._call(
            self._serving_node().transactions.ranged(command.encode(plain), since, spans)
        )
        return await self._commit(ranged)

    async def _commit(self, plain: command.Command | bytes) -> int:
        node, raw = self._writing_node(), command.encode(plain) if isinstance(plain, tuple) else plain
        replica = node.host.replica
        if replica is not None and replica.raft.role == "leader":
            try:
                result = self._writes.write(replica, raw)
            except (KeyboardInterrupt, SystemExit) as interrupt:  # the write is half done, on this loop
                self._interrupt = interrupted(interrupt)
                node.fail(self._interrupt)
                raise
            try:
                return index_of(*await result)
            except NotLeader:  # nothing was written, and the ordinary path waits for the next term
                pass
        return index_of(*await node.write(raw, self._timeout_s))

    def _submit(self, raw: bytes, is_alone: bool, response: Response) -> None:
        """For neumann.sync, on the store's loop: a write without a task. The response is NotLeader, and
        nothing is written, if the ordinary path must do it."""
        replica = self._node.host.replica if self._node is not None else None
        if replica is None or self._starting_watches:
            response.set_exception(NotLeader("this write needs a task"))
        else:
            self._writes.submit(replica, raw, response, is_alone)

    async def _commit_urgently(self, plain: command.Command) -> int:
        node, raw = self._writing_node(), command.encode(plain)
        if node.replica is None or not node.replica.leads:
            return index_of(*await node.write(raw))
        return index_of(*await node.replica.proposer.submit_first(raw))

    async def _read(self, table: str, key: str, stale: bool) -> Sequence[Any] | None:
        node = self._serving_node()
        self._direct_reads += 1
        if self._direct_reads % _READS_PER_YIELD:
            version = read_now(node.host.replica, command.row_key(table, key))
            if version is not COLD:
                return version
        return await self._call(node.get(table, key, stale))

    def _read_in_thread(self, table: str, key: str) -> PeekResult:
        """For neumann.sync. While a write is in flight this returns COLD, so that a busy reader waits for the
        store's thread instead of keeping the GIL from it."""
        node = self._node
        if node is None or self._writes.pending:
            return COLD
        return read_now(node.host.replica, command.row_key(table, key), may_block=True)

    async def _page(
        self, table: str, start: str, stop: str, prefix: str, limit: int, reverse: bool, stale: bool
    ) -> tuple[Sequence[Any], str]:
        page = self._serving_node().scan(
            table, start=start, stop=stop, prefix=prefix, limit=limit, reverse=reverse, stale=stale
        )
        return await self._call(page)

    async def _changes(
        self, table: str, prefix: str, since: int | None, wait_s: float
    ) -> tuple[Sequence[Any], int]:
        return await self._call(
            self._serving_node().watching.read(table, prefix, since, wait_s), wait_s=wait_s
        )

    async def _feature_level(self) -> int:
        return self._own_node().feature_level


def explain_lock(error: InUse) -> None:
    """In an application, the usual holder of the directory's lock is another worker, not a server."""
    if "lock" in error.detail:
        error.remedy = "stop that process, or pass shared=True in every process that opens the store"
