"""Hands each single read or write to a node in one of the ways that the product has.

A request comes on a connection of its own, on one that many share, or from an application in the node's
process (node/direct.py). Without peers, a read may also go through a row cache. The clients' checker does not
know which, so all must be linearizable together.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any

from neumann.client.row_cache import MISS, RowCache
from neumann.errors import NeumannError
from neumann.format import command
from neumann.format.change_page import PAGE_BYTES, ChangePage
from neumann.format.command import split_row_key
from neumann.node.direct import DirectWrites, read_now
from neumann.node.forwarding import REQUEST_TIMEOUT_S
from neumann.node.node import Node
from neumann.node.replica.responses import FutureSink
from neumann.storage.store.store import COLD

SHORT_PATHS = (
    "direct writes",
    "direct writes at once",
    "RPC writes at once",
    "direct reads",
    "RPC reads at once",
    "cached reads",
    "stamped writes",
)
"""What is counted. "At once" means that the response came before the event loop turned."""
_SWITCH_SHARE = 0.2
"""Writes keep their way for a while, because only a caller that writes twice in a row counts as alone."""
_CACHE_SHARE, _CACHE_BYTES = 0.5, 1 << 20


class _Page:
    """Its cache ends with the simulated process, so it is always connected."""

    def __init__(self) -> None:
        self.words = memoryview(bytearray(PAGE_BYTES)).cast("Q")

    def is_connected(self) -> bool:
        return True


class Callers:
    """The callers of one process. It is the Sink of the shared connection."""

    def __init__(self, node: Node, random: Random, counts: Counter[str]) -> None:
        self._node = node
        self._random = random
        self._counts = counts
        self._direct: DirectWrites | None = None
        self._way = "own"
        self._last_id = 0
        self._pending: dict[int, asyncio.Future[tuple[int, int]]] = {}
        self._cache: RowCache | None = None
        if not node.config.node.others:
            page = _Page()
            node.host.use_page(ChangePage(page.words))
            self._cache = RowCache(lambda: page, _CACHE_BYTES)

    async def write(self, raw: bytes) -> Any:
        """(index, outcome)"""
        if self._cache is None or (page := self._node.host.page) is None:
            return await self._write_to_node(raw)
        keep = self._cache.expect_write()
        index, outcome, *stamp = page.stamped(*await self._write_to_node(raw))
        if stamp:
            self._counts["stamped writes"] += 1
            keep(command.decode(raw), index, *stamp)
        return index, outcome

    async def _write_to_node(self, raw: bytes) -> Any:
        node, replica = self._node, self._node.replica
        if self._random.random() < _SWITCH_SHARE:
            self._way = self._random.choice(("own", "shared", "task", "thread"))
        future: asyncio.Future[tuple[int, int]] = asyncio.get_running_loop().create_future()
        if self._way in ("task", "thread") and replica is not None and replica.raft.role == "leader":
            direct = self._direct = self._direct or DirectWrites(REQUEST_TIMEOUT_S)
            before = replica.applier.applied_index
            if self._way == "task":
                result = direct.write(replica, raw)
            else:
                direct.submit(replica, raw, result := future, is_alone=self._random.random() < 0.8)
            self._counts["direct writes"] += 1
            self._counts["direct writes at once"] += replica.applier.applied_index > before
            return await result
        if self._way == "own":
            node.submit_writes(sink := FutureSink(), (0,), (raw,))
            return await sink.future
        self._last_id += 1
        self._pending[self._last_id] = future
        node.submit_writes(self, (self._last_id,), (raw,))
        self._counts["RPC writes at once"] += future.done() and future.exception() is None
        return await future

    async def get(self, row: str, stale: bool) -> Any:
        """The row's version, or None."""
        if self._cache is None or self._random.random() >= _CACHE_SHARE:
            return await self._get_from_node(row, stale)
        table, key = split_row_key(row)
        if (version := self._cache.find(table, key, stale)) is not MISS:
            self._counts["cached reads"] += 1
            return version
        keep = self._cache.expect(table, key, stale)
        return keep(await self._get_from_node(row, stale))

    async def _get_from_node(self, row: str, stale: bool) -> Any:
        way = self._random.choice(("RPC", "task", "thread"))
        if (
            way != "RPC"
            and (version := read_now(self._node.replica, row, may_block=way == "thread")) is not COLD
        ):
            self._counts["direct reads"] += 1
            return version
        self._node.submit_gets(sink := FutureSink(), (0,), (row,), stale=stale)
        self._counts["RPC reads at once"] += not stale and sink.future.done() and not sink.future.exception()
        return await sink.future

    def wrote(self, ids: Sequence[int], first_index: int, outcomes: Sequence[int] | None) -> None:
        for position, call_id in enumerate(ids):
            self._pending.pop(call_id).set_result(
                (first_index + position, outcomes[position] if outcomes else 0)
            )

    def failed(self, ids: Sequence[int], error: NeumannError) -> None:
        for call_id in ids:
            self._pending.pop(call_id).set_exception(error)

    def flush(self) -> None:
        """Each response has its own future."""
