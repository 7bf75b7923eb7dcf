"""POST /export: streams several tables from one state, as server-sent events, on any node.

    {"tables": ["accounts", "orders"], "prefix": "ann/"}

    event: page
    data: {"table": "accounts", "rows": [{"key", "value", "revision", "time"}], "is_last": true}

The pages of neumann_expiry, which has the lifetimes of all rows, come first. Each table follows in the order
of the request, with at least one page. The export is complete only after the page of the last table that has
`is_last`. An error ends the stream with `event: error` and the usual error object.
"""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING

from aiohttp import web

from neumann.errors import NeumannError
from neumann.node.admin.inputs import Array, Inputs, Text
from neumann.node.node import Node
from neumann.node.reads.queries import ScanPage
from neumann.server.events import STREAM_HEADERS, error_event, until_client_leaves
from neumann.server.kv import listed_rows
from neumann.server.request import Request
from neumann.server.routes import EVENTS, Reply, route

if TYPE_CHECKING:
    from neumann.format.data_replies import ExportPage

_WRITE_S = 3600.0
"""A client that reads nothing for so long is disconnected. Unlike a watch, an export cannot resume."""
_TABLE = Text("a table", needed=True)


class ExportRoutes:
    """Serves /export."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @route(
        "POST",
        "/export",
        "read",
        body=[Array("tables", items=_TABLE.schema(), needed=True), Text("prefix", filled=True)],
        returns=EVENTS,
    )
    async def post_export(self, request: Request, inputs: Inputs) -> Reply:
        """Stream the rows of several tables from one state."""
        tables = [_TABLE.check(table) for table in inputs["tables"]]
        async with self._node.exports.open(tables, inputs["prefix"]) as pages:
            response = web.StreamResponse(headers=STREAM_HEADERS)
            with until_client_leaves(request):
                await request.begin(response)
                try:
                    async for table, page in pages:
                        await _write(response, _page_event(table, page))
                except NeumannError as error:
                    await _write(response, error_event(error).encode(errors="backslashreplace"))
            return response


def _page_event(table: str, page: ScanPage) -> bytes:
    """Encode a page. Its decoded values are far larger, and must not stay in memory while a reader stalls."""
    data: ExportPage = {"table": table, "rows": listed_rows(page.rows), "is_last": not page.cursor}
    return f"event: page\ndata: {json.dumps(data)}\n\n".encode()


async def _write(response: web.StreamResponse, event: bytes) -> None:
    async with asyncio.timeout(_WRITE_S):
        await response.write(event)
