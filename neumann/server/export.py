"""POST /export: streams several tables from one state, as server-sent events, on any node.

    {"tables": ["accounts", "orders"], "prefix": "ann/"}

    event: page
    data: {"table": "accounts", "rows": [{"key", "value", "revision", "time"}], "is_last": true}

The pages of neumann_expiry, which has the lifetimes of all rows, come first. Each table follows in the order
of the request, with at least one page. The export is complete only after the page of the last table that has
`is_last`. An error ends the stream with `event: error` and the usual error object.

`neumann-admin export` sends the header X-Neumann-Packed-Rows, which saves both sides a conversion. `rows` is
then the base64 of a MessagePack array, with [key, packed value, revision, time in nanoseconds] for each row.
"""

from __future__ import annotations

import asyncio
import base64
import json
from typing import TYPE_CHECKING

from aiohttp import web

from neumann.errors import NeumannError
from neumann.format.command import pack_value
from neumann.format.rpc import PACKED_ROWS
from neumann.node.admin.inputs import Array, Inputs, Text
from neumann.node.node import Node
from neumann.node.reads.queries import ScanPage
from neumann.server.events import STREAM_HEADERS, error_event, until_client_leaves
from neumann.server.kv import listed_rows
from neumann.server.request import Request
from neumann.server.routes import EVENTS, Header, Reply, route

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
        headers=[Header(PACKED_ROWS, "for neumann-admin: send each page's rows as MessagePack in base64")],
        returns=EVENTS,
    )
    async def post_export(self, request: Request, inputs: Inputs) -> Reply:
        """Stream the rows of several tables from one state."""
        tables = [_TABLE.check(table) for table in inputs["tables"]]
        is_packed = request.header(PACKED_ROWS) is not None
        async with self._node.exports.open(tables, inputs["prefix"]) as pages:
            response = web.StreamResponse(headers=STREAM_HEADERS)
            with until_client_leaves(request):
                await request.begin(response)
                try:
                    async for table, page in pages:
                        await _write(response, _page_event(table, page, is_packed=is_packed))
                except NeumannError as error:
                    await _write(response, error_event(error).encode(errors="backslashreplace"))
            return response


def _page_event(table: str, page: ScanPage, *, is_packed: bool) -> bytes:
    """Encode a page. Its decoded values are far larger, and must not stay in memory while a reader stalls."""
    rows = base64.b64encode(pack_value(page.rows)).decode() if is_packed else listed_rows(page.rows)
    data: ExportPage = {"table": table, "rows": rows, "is_last": not page.cursor}
    return f"event: page\ndata: {json.dumps(data)}\n\n".encode()


async def _write(response: web.StreamResponse, event: bytes) -> None:
    async with asyncio.timeout(_WRITE_S):
        await response.write(event)
