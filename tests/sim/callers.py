"""Passes each single read or write to a simulated node through a randomly chosen entry point.

machine.py creates one `Callers` for each node process. A request then arrives in one of these *ways*:

- By RPC. A write uses either its "own" connection, or one that is "shared" with other writes.
- Directly, as from a "task" or a "thread" of an application in the node's process (node/direct.py).

If the node has no peers, a read may also go through a row cache.

checkers/clients.py does not know which way a request took, so all ways must be linearizable together. A
violation that it reports may therefore come from one of these fast paths.
"""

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
"""The fast paths that a run counts. "At once" means answered within the same event loop iteration."""

_SWITCH_SHARE = 0.2
"""The probability that a write draws its way again.

Writes keep their way for a while, because the node takes its fast path for a lone writer only if the same
caller writes twice in a row.
"""

# The share of reads that try the row cache, and the cache's size.
_CACHE_SHARE, _CACHE_BYTES = 0.5, 1 << 20


class _Page:
    """Replaces the shared memory through which a node invalidates cached rows (format/change_page.py)."""

    def __init__(self) -> None:
        self.words = memoryview(bytearray(PAGE_BYTES)).cast("Q")

    def is_connected(self) -> bool:
        """Return True, because the cache ends together with the simulated node process."""
        return True


class Callers:
    """Submits requests to one node process, and counts the `SHORT_PATHS` that they take.

    It is also the `Sink` of the shared connection: the node responds through `wrote`, `failed` and `flush`.
    """

    def __init__(self, node: Node, random: Random, counts: Counter[str]) -> None:
        self._node = node
        self._random = random
        self._counts = counts
        self._direct: DirectWrites | None = None
        self._way = "own"

        # The shared connection's last request id, and its unanswered writes by id.
        self._last_id = 0
        self._pending: dict[int, asyncio.Future[tuple[int, int]]] = {}

        self._cache: RowCache | None = None
        if not node.config.node.others:
            page = _Page()
            node.host.use_page(ChangePage(page.words))
            self._cache = RowCache(lambda: page, _CACHE_BYTES)

    async def write(self, raw: bytes) -> Any:
        """Submit an encoded command, and return its (index, outcome)."""
        page = self._node.host.page
        if self._cache is None or page is None:
            return await self._write_to_node(raw)

        # The cache can keep the written rows if the page has their stamp, which reveals later changes.
        cache_write = self._cache.expect_write()
        index, outcome, *stamp = page.stamped(*await self._write_to_node(raw))
        if stamp:
            self._counts["stamped writes"] += 1
            cache_write(command.decode(raw), index, *stamp)
        return index, outcome

    async def _write_to_node(self, raw: bytes) -> Any:
        """Submit the command in the current way, which is sometimes drawn again first."""
        node, replica = self._node, self._node.replica
        if self._random.random() < _SWITCH_SHARE:
            self._way = self._random.choice(("own", "shared", "task", "thread"))
        future: asyncio.Future[tuple[int, int]] = asyncio.get_running_loop().create_future()

        if self._way in ("task", "thread") and replica is not None and replica.raft.role == "leader":
            self._direct = self._direct or DirectWrites(REQUEST_TIMEOUT_S)
            applied_before = replica.applier.applied_index
            if self._way == "task":
                result = self._direct.write(replica, raw)
            else:
                self._direct.submit(replica, raw, future, is_alone=self._random.random() < 0.8)
                result = future
            self._counts["direct writes"] += 1
            self._counts["direct writes at once"] += replica.applier.applied_index > applied_before
            return await result

        if self._way == "own":
            sink = FutureSink()
            node.submit_writes(sink, (0,), (raw,))
            return await sink.future

        # The shared connection also takes the direct writes if the node is not the leader.
        self._last_id += 1
        self._pending[self._last_id] = future
        node.submit_writes(self, (self._last_id,), (raw,))
        self._counts["RPC writes at once"] += future.done() and future.exception() is None
        return await future

    async def get(self, row: str, stale: bool) -> Any:
        """Return the row's version, or None if there is no such row."""
        if self._cache is None or self._random.random() >= _CACHE_SHARE:
            return await self._get_from_node(row, stale)

        table, key = split_row_key(row)
        if (version := self._cache.find(table, key, stale)) is not MISS:
            self._counts["cached reads"] += 1
            return version

        cache_version = self._cache.expect(table, key, stale)
        return cache_version(await self._get_from_node(row, stale))

    async def _get_from_node(self, row: str, stale: bool) -> Any:
        way = self._random.choice(("RPC", "task", "thread"))
        if way != "RPC":
            version = read_now(self._node.replica, row, may_block=way == "thread", tries_page_cache=True)
            if version is not COLD:
                self._counts["direct reads"] += 1
                return version

        # A direct read that found no immediate result (COLD) falls back to RPC.
        sink = FutureSink()
        self._node.submit_gets(sink, (0,), (row,), stale=stale)
        self._counts["RPC reads at once"] += not stale and sink.future.done() and not sink.future.exception()
        return await sink.future

    def wrote(self, ids: Sequence[int], first_index: int, outcomes: Sequence[int] | None) -> None:
        for position, call_id in enumerate(ids):
            outcome = outcomes[position] if outcomes else 0
            self._pending.pop(call_id).set_result((first_index + position, outcome))

    def failed(self, ids: Sequence[int], error: NeumannError) -> None:
        for call_id in ids:
            self._pending.pop(call_id).set_exception(error)

    def flush(self) -> None:
        """Do nothing: each response has its own future, so none is buffered."""
