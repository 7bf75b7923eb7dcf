"""Reads from a view that a node has pinned for one run of a transaction (node/reads/views.py).

A *pinned view* is the state at one log index. Later writes do not change it, so its reads are consistent with
each other. retries.py decides when a run gets a view, gives it a random name, and closes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from neumann.client.reads import Page
from neumann.client.row_cache import Version
from neumann.client.transport import Transport, is_from_old_node, is_from_release_0_5
from neumann.errors import BadInput, Forbidden
from neumann.format.find import Query

_POLL_S = 1.0  # The longest that one request waits on the node, for a view or for an index.


class ViewLost(Exception):
    """The view has expired, or the client now talks to another node."""


class NoViewYet(Exception):
    """The node has all its views in use, or cannot confirm a read."""


async def pin(transport: Transport, name: bytes) -> int | None:
    """Pin a view of the current state, and return its index. Return None if the node is too old.

    Raise NoViewYet if there is none after one poll."""
    wait_s = min(_POLL_S, transport.context.poll_s)
    try:
        index = await transport.request("view.open", (name, wait_s), wait_s)
    except (BadInput, Forbidden) as error:
        if is_from_old_node(error):
            return None
        raise
    if index is None:
        raise NoViewYet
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

    async def find_page(
        self, query: Query, limit: int, last_params: Sequence[object]
    ) -> Sequence[Any] | None:
        """Return the first page of a query from an index, or None if no index can serve it in time."""
        context = self._transport.context
        deadline_s = context.monotonic_s() + context.timeout_s
        wait_s = 0.0
        while context.monotonic_s() < deadline_s:
            try:
                result = await self._request("view.find", query, limit, wait_s, *last_params, wait_s=wait_s)
            except BadInput as error:
                if is_from_release_0_5(error):
                    return None
                raise

            # A dict means that the index is not ready yet, and an empty result that none can be used.
            if not isinstance(result, dict):
                return result or None
            wait_s = min(_POLL_S, context.poll_s)
        return None

    async def find(self, query: Query, start: str) -> Page:
        """Return the matches among the next rows of the table, from key `start` on and in key order."""
        try:
            return Page(*await self._request("view.find", query, start))
        except BadInput as error:
            if not is_from_release_0_5(error):
                raise

        # Release 0.5.0 refuses a query that coerces values to the types of a model.
        return Page(*await self._request("view.find", query.without_coercion(), start))

    async def _request(self, method: str, *params: object, wait_s: float = 0.0) -> Any:
        """Send a read of this view. Raise ViewLost if the node does not have the view."""
        try:
            result = await self._transport.request(method, (self._name, self.index, *params), wait_s)
        except (BadInput, Forbidden) as error:
            if is_from_old_node(error):
                raise ViewLost from error
            raise
        if result is None:
            raise ViewLost
        return result
