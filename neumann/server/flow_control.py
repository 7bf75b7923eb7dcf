"""Slows an RPC connection down to the speed at which its client reads, so that the node's memory is bounded.

A small request can have a large response, and its size is known only afterwards. So reads run without a limit
until the connection's send buffer is full. Then the node keeps their requests instead of their results, and
serves them in turns as the buffer drains. That is safe, because a read changes nothing and may take effect at
any time before its response.

Writes and the messages of peers have small responses, and continue meanwhile. Only when too much has piled up
does the node stop reading from the socket. None of this needs the client's cooperation.

A get has no task of its own. rpc.py submits gets in batches, and the node reports their results to a *sink*
(`ReadSink` in node/replica/responses.py), or reports them as postponed. Other reads are tasks that call
`FlowControl.run`.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any

from neumann.errors import NeumannError
from neumann.node.node import Node
from neumann.node.replica.responses import ReadSink, Version

_LARGE_READS = (
    "get_many",
    "scan",
    "find",
    "view.get",
    "view.scan",
    "view.find",
    "query",
    "tables",
    "log.read",
    "segment.read",
    "snapshot.read",
    "table.read",
)
"""The methods besides `get`, `watch` and `offer` that change nothing and may have a large result."""

_SEND_BUFFER_FULL_BYTES = 4 * 1024 * 1024
_BACKLOG_BYTES_MAX = 16 * 1024 * 1024
"""With more unsent responses and postponed gets than this, no further request is read."""
_GET_BYTES = 256
"""The memory of a postponed get, besides its key."""
_GETS_PER_TURN = 1000


class FlowControl:
    """Decides when the reads of one connection run. Used only on the event loop."""

    def __init__(self, node: Node, connection: ReadSink, transport: asyncio.Transport) -> None:
        transport.set_write_buffer_limits(high=_SEND_BUFFER_FULL_BYTES)
        self._node = node
        self._connection = connection
        self._transport = transport
        self._has_drained = asyncio.Event()
        self._read_lock = asyncio.Lock()  # Delayed reads hold it, so that they run one at a time.
        self._is_input_paused = False

        # The postponed gets as (request id, row key), and the task that resubmits them. Both dicts are keyed
        # by `stale`, because a stale get must not wait behind one that needs a quorum.
        self._postponed: defaultdict[bool, deque[tuple[int, str]]] = defaultdict(deque)
        self._resubmitting: dict[bool, asyncio.Task[None]] = {}
        self._postponed_bytes = 0

    def close(self) -> None:
        """Drop the postponed gets, because the connection has ended."""
        self._postponed.clear()
        for task in self._resubmitting.values():
            task.cancel()

    def drained(self) -> None:
        """Wake the waiting reads, because the send buffer is no longer full."""
        self._has_drained.set()
        self.regulate_input()

    def regulate_input(self) -> None:
        """Stop or resume reading requests, according to the backlog."""
        transport = self._transport
        if transport.is_closing():
            return

        must_pause = transport.get_write_buffer_size() + self._postponed_bytes > _BACKLOG_BYTES_MAX
        if must_pause == self._is_input_paused:
            return

        self._is_input_paused = must_pause
        if must_pause:
            transport.pause_reading()
        else:
            transport.resume_reading()

    async def _wait_for_buffer_space(self) -> None:
        await asyncio.sleep(0)  # a client that reads fast must not starve the node
        if self._connection.is_full:
            self._has_drained.clear()
            await self._has_drained.wait()

    # --- reads that run as tasks -----------------------------------------------------------------

    async def run(
        self, perform: Callable[[str, Sequence[Any]], Awaitable[Any]], method: str, params: Sequence[Any]
    ) -> Any:
        """Perform a request, and return its result at a time when it may be sent. A read may run twice."""
        if method == "watch":
            return await self._watch(params)
        if method == "offer":
            return await self._offer(params)
        if method not in _LARGE_READS:
            return await perform(method, params)

        was_full = self._connection.is_full
        if not was_full:
            result = await perform(method, params)
            if not self._connection.is_full:
                return result
            del result  # The buffer filled up during the read. Free the result, and read again later.
        return await self._read_in_turn(partial(perform, method, params))

    async def _read_in_turn(self, read: Callable[[], Awaitable[Any]]) -> Any:
        """Run `read` after the reads that were delayed before it, once the send buffer has space."""
        async with self._read_lock:
            await self._wait_for_buffer_space()
            return await read()

    async def _watch(self, params: Sequence[Any]) -> Any:
        """Wait for changes. If they cannot be sent now, drop them and read them again later."""
        page = await self._node.call("watch", params)
        if not (page.changes and self._connection.is_full):
            return page

        # The second read has a timeout of 0: a long poll must not wait for changes while it holds the lock.
        del page
        table, prefix, since, _, timeline = params
        return await self._read_in_turn(lambda: self._node.watching.read(table, prefix, since, 0, timeline))

    async def _offer(self, params: Sequence[Any]) -> Any:
        """Wait for the offer of a queue's row. If it cannot be sent now, retry later, as `_watch` does."""
        offer = await self._node.call("offer", params)
        if not (offer and self._connection.is_full):
            return offer

        # Withdraw, so that the row goes to another worker while this one does not read.
        del offer
        queue, ticket, _, *rest = params
        await self._node.call("withdraw", (queue, ticket, ""))
        return await self._read_in_turn(lambda: self._node.call("offer", (queue, ticket, 0, *rest)))

    # --- gets ------------------------------------------------------------------------------------

    def postpone(self, ids: Sequence[int], rows: Sequence[str], *, stale: bool) -> None:
        """Queue gets, to submit them again when their results may be sent. `rows` are their row keys."""
        if self._transport.is_closing():
            return

        self._postponed[stale].extend(zip(ids, rows, strict=True))
        self._postponed_bytes += sum(map(len, rows)) + _GET_BYTES * len(rows)
        self.regulate_input()
        if stale not in self._resubmitting:
            self._resubmitting[stale] = asyncio.get_running_loop().create_task(self._resubmit(stale))

    async def _resubmit(self, stale: bool) -> None:
        """Serve the postponed gets in their order, with one batch in flight."""
        postponed = self._postponed[stale]
        while postponed:
            await self._wait_for_buffer_space()
            ids, rows = zip(*islice(postponed, _GETS_PER_TURN), strict=True)
            turn = _ResubmittedGets(self._connection)
            self._node.submit_gets(turn, ids, rows, stale=stale)
            await turn.has_ended.wait()

            # The node may have postponed the end of the batch again. Those gets stay in the queue.
            for _ in range(turn.completed):
                _, row = postponed.popleft()
                self._postponed_bytes -= len(row) + _GET_BYTES
            self.regulate_input()
        del self._resubmitting[stale]


class StaleGets:
    """The sink of stale gets. It forwards to the connection, but keeps postponed gets stale."""

    def __init__(self, connection: ReadSink, flow: FlowControl) -> None:
        self._connection = connection
        self._flow = flow

    @property
    def is_full(self) -> bool:
        return self._connection.is_full

    def got(self, ids: Sequence[int], rows: Sequence[Version | None]) -> None:
        self._connection.got(ids, rows)

    def postponed(self, ids: Sequence[int], rows: Sequence[str]) -> None:
        self._flow.postpone(ids, rows, stale=True)

    def failed(self, ids: Sequence[int], error: NeumannError) -> None:
        self._connection.failed(ids, error)

    def flush(self) -> None:
        self._connection.flush()


class _ResubmittedGets:
    """The sink of one batch of postponed gets. It forwards to the connection, and counts the responses.

    It never reports that it is full, so that other reads cannot starve these gets.
    """

    is_full = False

    def __init__(self, connection: ReadSink) -> None:
        self.completed = 0
        self.has_ended = asyncio.Event()
        self._connection = connection

    def got(self, ids: Sequence[int], rows: Sequence[Version | None]) -> None:
        self.completed += len(ids)
        self._connection.got(ids, rows)

    def postponed(self, ids: Sequence[int], rows: Sequence[str]) -> None:
        """Do nothing, because these gets are still in the queue of `FlowControl`."""

    def failed(self, ids: Sequence[int], error: NeumannError) -> None:
        self.completed += len(ids)
        self._connection.failed(ids, error)

    def flush(self) -> None:
        self._connection.flush()
        self.has_ended.set()
