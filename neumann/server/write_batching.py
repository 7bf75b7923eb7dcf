"""HOT PATH. The single writes of many connections, as one run.

A run costs the leader much the same whether it has one write or a hundred. So writes that come alone wait for
the end of the event loop's turn, and go to the node together. Each gets the response that it would get alone,
and a test compares the two paths. Only a full queue refuses them all together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from neumann.errors import NeumannError
from neumann.format import rpc
from neumann.format.change_page import ChangePage
from neumann.node.node import Node

_Caller = tuple[asyncio.Transport, int, ChangePage | None]


class WriteBatcher:
    """The writes that have come in this turn of the event loop."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._callers: list[_Caller] = []
        self.commands: list[bytes] = []

    def add(
        self, transport: asyncio.Transport, call_id: int, command: bytes, page: ChangePage | None
    ) -> None:
        """Take a write. Its response goes to this transport, with a stamp if there is a `page`."""
        if not self.commands:
            asyncio.get_running_loop().call_soon(self.submit)
        self._callers.append((transport, call_id, page))
        self.commands.append(command)

    def submit(self) -> None:
        """Give them to the node now. Call this before a write that must not overtake them."""
        if commands := self.commands:
            callers, self._callers, self.commands = self._callers, [], []
            self._node.submit_writes(_BatchSink(callers), range(len(commands)), commands)


class _BatchSink:
    """The Sink of one run. An id is a position in `callers`."""

    def __init__(self, callers: list[_Caller]) -> None:
        self._callers = callers
        self._responses: list[tuple[int, object, tuple[int, ...] | None]] = []

    def wrote(self, ids: Sequence[int], first_index: int, outcomes: Sequence[int] | None) -> None:
        results = enumerate(outcomes or [0] * len(ids), first_index)
        self._responses += zip(ids, [None] * len(ids), results, strict=True)

    def failed(self, ids: Sequence[int], error: NeumannError) -> None:
        plain = rpc.error_to_wire(error)
        self._responses += [(position, plain, None) for position in ids]

    def flush(self) -> None:
        responses, self._responses = self._responses, []
        for position, error, result in responses:
            transport, call_id, page = self._callers[position]
            if not transport.is_closing():
                stamped = page.stamped(*result) if page and result else result
                transport.write(rpc.pack_small((rpc.RESPONSE, call_id, error, stamped)))
