"""`find` and `count` through a transport."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any

from neumann.client import arguments
from neumann.client.arguments import text
from neumann.client.reads import PAGE_ROWS
from neumann.client.rows import Row
from neumann.client.transport import Transport, is_from_old_node
from neumann.errors import BadInput, RefusedByState, Unauthorized
from neumann.format.command import unpack_value
from neumann.format.find import Field, Query, make_query, not_ready, plain_field

_POLL_S = 1.0


def build_query(
    table: str,
    where: Mapping[str, Any] | None = None,
    *,
    order_by: str | None = None,
    start: Any = None,
    stop: Any = None,
    reverse: bool = False,
    after: Row | None = None,
    field_of: Callable[[str], Field] = plain_field,
) -> Query:
    """Check the arguments of `find`, and return its request. All values are in their stored form."""
    if not isinstance(where, Mapping | None):
        raise BadInput(f"where must map field names to values, but it is a {type(where).__name__}")
    if not isinstance(after, Row | None):
        raise BadInput(f"after must be a row that find has returned, not a {type(after).__name__}")
    return make_query(
        text("table", table),
        {text("a field name", name): value for name, value in (where or {}).items()},
        order_by=None if order_by is None else text("order_by", order_by),
        start=start,
        stop=stop,
        reverse=bool(reverse),
        after=None if after is None else (text("the key of after", after.key), after.value),
        field_of=field_of,
    )


async def read_page(
    transport: Transport, query: Query, limit: int = PAGE_ROWS, stale: bool = False
) -> tuple[list[tuple[str, bytes, int, int]], bytes]:
    """Read up to `limit` rows from one consistent view, each as (key, packed value, revision, time_ns).

    Also return the cursor for `Query.after`, which is empty at the end."""
    rows, cursor = await _poll(transport, "find", query, limit, stale)
    return list(rows), cursor


async def count(transport: Transport, query: Query, stale: bool = False) -> int:
    return int(await _poll(transport, "count", query, bool(stale)))


async def _poll(transport: Transport, method: str, query: Query, *params: object) -> Any:
    """Repeat a request until its index is ready.

    The node reports progress as a result. After an error the transport would try the next node, which would
    build the index too."""
    context = transport.context
    lifetime = transport.lifetime()
    deadline_s = context.monotonic_s() + context.timeout_s
    since = None
    wait_s = 0.0  # The first request is not a long poll, so it takes the transport's short path.
    while True:
        try:
            result = await transport.request(method, (query, *params, since, wait_s), wait_s)
        except (BadInput, Unauthorized) as error:
            if not is_from_old_node(error):
                raise
            raise RefusedByState(
                f"the node runs a release without {method}", remedy="upgrade every node to 0.5.0 or later"
            ) from error
        if not isinstance(result, dict):
            return result
        wait_s = min(_POLL_S, context.poll_s, deadline_s - context.monotonic_s())
        if wait_s <= 0:
            raise not_ready(query, result["rows"])
        lifetime.check()
        since = result["since"]


class Find:
    """The pages of one `find`. It does not continue after `close`."""

    def __init__(self, transport: Transport, query: Query, limit: int | None, stale: bool = False) -> None:
        self._transport = transport
        self._query = query
        self._remaining = arguments.count("limit", limit)
        self._stale = bool(stale)
        self._lifetime = transport.lifetime()
        self.is_done = self._remaining is not None and self._remaining <= 0

    async def __aiter__(self) -> AsyncIterator[Row]:
        while not self.is_done:
            for row in await self.next_page():
                yield row

    async def next_page(self) -> Iterator[Row]:
        self._lifetime.check()
        limit = min(self._remaining or PAGE_ROWS, PAGE_ROWS)
        rows, cursor = await read_page(self._transport, self._query, limit, self._stale)
        if cursor:
            self._query = self._query.after(cursor)
        if self._remaining is not None:
            self._remaining -= len(rows)
        self.is_done = not cursor or self._remaining == 0
        return (
            Row(self._query.table, key, unpack_value(packed), revision, time_ns)
            for key, packed, revision, time_ns in rows
        )
