"""Reads from a view that a node has pinned for one run of a transaction (reads/views.py)."""

from __future__ import annotations

from typing import Any, cast

from neumann.client.reads import Page
from neumann.client.row_cache import Version
from neumann.client.transport import Transport, is_from_old_node
from neumann.errors import BadInput, Forbidden
from neumann.format.find import Query


class ViewLost(Exception):
    """The view has expired, or the client now talks to another node."""


async def pin(transport: Transport, name: bytes) -> int | None:
    """Wait for a view of the current state, and return its index. Return None if the node is too old."""
    wait_s = min(1.0, transport.context.poll_s)
    while True:
        try:
            index = await transport.request("view.open", (name, wait_s), wait_s)
        except (BadInput, Forbidden) as error:
            if is_from_old_node(error):
                return None
            raise
        if index is not None:
            return int(index)


class PinnedView:
    """The state at `index`. Its reads bypass the row cache, and may raise ViewLost."""

    def __init__(self, transport: Transport, name: bytes, index: int) -> None:
        self._transport = transport
        self._name = name
        self.index = index

    async def get(self, table: str, key: str) -> Version:
        (version,) = await self._request("view.get", table, key)
        return cast("Version", version)

    async def scan(self, table: str, *, start: str, stop: str, limit: int, reverse: bool) -> Page:
        return Page(*await self._request("view.scan", table, start, stop, limit, reverse))

    async def find(self, query: Query, start: str) -> Page:
        """Return the matches among the next rows of the table, in key order."""
        return Page(*await self._request("view.find", query, start))

    async def _request(self, method: str, *params: object) -> Any:
        try:
            result = await self._transport.request(method, (self._name, self.index, *params))
        except (BadInput, Forbidden) as error:
            if is_from_old_node(error):
                raise ViewLost from error
            raise
        if result is None:
            raise ViewLost
        return result
