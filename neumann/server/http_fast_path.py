"""Serves simple HTTP requests without aiohttp, whose overhead dominates small requests.

A request is *plain* if it arrived in one piece, and its headers ask for no special handling of the connection
or the body. Programs send such requests again and again.

Every connection starts on this fast path. At the first request that is not plain, or that needs a streamed
response, it moves to aiohttp permanently (http_aiohttp.py). Both paths pass each request to dispatch.py and
send the same bytes; a test compares them.
"""

from __future__ import annotations

import asyncio
import re
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import NamedTuple, cast

from aiohttp import web
from aiohttp.http import SERVER_SOFTWARE
from multidict import CIMultiDict, CIMultiDictProxy

from neumann.server import connections
from neumann.server.connections import Connections
from neumann.server.dispatch import Dispatch
from neumann.server.http import Response
from neumann.server.request import NeedsStreaming, Request

_REQUEST_LINE = re.compile(rb"(GET|PUT|POST|DELETE) (/[\w/.~!$&'()*+,;=:@%?-]*) HTTP/1\.1\r\n", re.ASCII)
_FIELD = re.compile(rb"([\w!#$%&'*+.^`|~-]+):([\t -~]*)", re.ASCII)
_HEADERS_FOR_AIOHTTP = frozenset(
    {"transfer-encoding", "content-encoding", "expect", "upgrade", "te", "trailer"}
    | {"proxy-connection", "keep-alive", "http2-settings", "sec-websocket-key1"}
)
_STATUSES = {status.value: f"{status.value} {status.phrase}" for status in HTTPStatus}
_HEAD_BYTES_MAX = 8000
_FIELDS_MAX = 100
_HEADS_CACHED = 256
_NOT_MODIFIED = 304


class _Head(NamedTuple):
    headers: CIMultiDictProxy[str]
    body_bytes: int


@lru_cache(_HEADS_CACHED)  # a program sends the same headers again and again
def _read_head(lines: bytes) -> _Head | None:
    """Parse the header lines of a request. Return None if the request is not plain."""
    headers: CIMultiDict[str] = CIMultiDict()
    for line in lines.split(b"\r\n"):
        field = _FIELD.fullmatch(line)
        if field is None:
            return None
        name, value = field[1].decode(), field[2].decode().strip()
        keeps_alive = name.lower() != "connection" or value.lower() == "keep-alive"
        if name in headers or name.lower() in _HEADERS_FOR_AIOHTTP or not keeps_alive:
            return None
        headers[name] = value

    length = headers.get("Content-Length", "0")
    if "Host" not in headers or len(headers) > _FIELDS_MAX or not (length.isdecimal() and len(length) < 10):
        return None
    return _Head(CIMultiDictProxy(headers), int(length))


class FastPathServer:
    """Creates the connections of the fast path, and holds what they share. `fallback` is aiohttp's server."""

    def __init__(self, dispatch: Dispatch, limits: Connections, fallback: web.Server) -> None:
        self.dispatch = dispatch
        self.limits = limits
        self.fallback = fallback
        self.open_connections: set[FastPathConnection] = set()
        self._common_lines = _header_lines(dispatch.common_headers)

    def serialize(self, response: Response) -> bytes:
        """Encode a response exactly as aiohttp would."""
        common = self.dispatch.common_headers
        if common.keys().isdisjoint(response.headers):
            lines = self._common_lines + _header_lines(response.headers)
        else:
            lines = _header_lines(common | response.headers)

        length = "" if response.status == _NOT_MODIFIED else f"Content-Length: {len(response.body)}\r\n"
        end = _end_of_head(self.dispatch.now_s())
        return f"HTTP/1.1 {_STATUSES[response.status]}\r\n{lines}{length}{end}".encode() + response.body

    def accept(self) -> asyncio.BaseProtocol:
        """Return the protocol for a new connection, within the limit on connections."""
        return self.limits.admit(self._make_connection)

    def _make_connection(self) -> asyncio.BaseProtocol:
        return FastPathConnection(self)

    async def close(self, timeout_s: float) -> None:
        """Close all connections, after giving requests in progress `timeout_s` to finish."""
        if tasks := [connection.task for connection in self.open_connections if connection.task is not None]:
            _, late = await asyncio.wait(tasks, timeout=timeout_s)
            for task in late:
                task.cancel()
        for connection in list(self.open_connections):
            connection.force_close()


class FastPathConnection(asyncio.Protocol):
    """Serves the plain requests of one connection, one at a time, on the event loop.

    Attributes:
        transport: None once the connection is closed or belongs to aiohttp.
        task: Handles the current request. None between requests.
    """

    def __init__(self, server: FastPathServer) -> None:
        self.transport: asyncio.Transport | None = None
        self.task: asyncio.Task[None] | None = None
        self._server = server
        self._pipelined = b""  # received while the current request is handled
        self._idle_timer: asyncio.TimerHandle | None = None
        self._drained: asyncio.Future[None] | None = None  # pending while the send buffer is full

    # --- the hot path ----------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self.task is not None:  # The response to the current request must be sent first.
            self._pipelined += data
            if self.transport is not None:
                self.transport.pause_reading()
        elif (request := self._parse_plain_request(data)) is not None:
            self.task = asyncio.get_running_loop().create_task(self._respond(request, data))
        else:
            self._hand_to_aiohttp(data)

    def _parse_plain_request(self, data: bytes) -> Request | None:
        """Parse `data` if it is exactly one plain request. Otherwise return None."""
        line = _REQUEST_LINE.match(data)
        if line is None:
            return None

        head_start = line.end()
        head_end = data.find(b"\r\n\r\n", 0, _HEAD_BYTES_MAX)
        head = _read_head(data[head_start:head_end]) if head_end > head_start else None
        body_start = head_end + 4  # after the empty line
        if head is None or len(data) != body_start + head.body_bytes:
            return None

        method, target = line.groups()
        return Request(method.decode(), target.decode(), head.headers, self, data[body_start:])

    async def _respond(self, request: Request, data: bytes) -> None:
        """Respond to a request, and continue with any bytes that arrived in the meantime.

        `data` is the raw request, which aiohttp parses again if the response must be streamed.
        """
        dispatch = self._server.dispatch
        try:
            response = cast(Response, await dispatch.handle(request))
        except NeedsStreaming:
            self.task = None
            self._hand_to_aiohttp(data + self._pipelined)
            return

        if self.transport is not None:
            self.transport.write(self._server.serialize(response))
        del response  # The transport has a copy, and a slow client may take minutes to read it.
        if self._drained is not None:
            await self._drained

        self.task = None
        if self._pipelined and self.transport is not None:
            later, self._pipelined = self._pipelined, b""
            self.transport.resume_reading()
            self.data_received(later)

    # --- the connection's life cycle -------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._server.open_connections.add(self)
        self._server.limits.opened(self)
        self._idle_timer = asyncio.get_running_loop().call_later(connections.IDLE_S, self._close_if_idle)

    def _close_if_idle(self) -> None:
        left_s = connections.IDLE_S - self._server.limits.idle_s(self)
        if left_s <= 0 and self.task is None:
            self.force_close()
        else:
            wait_s = left_s if left_s > 0 else connections.IDLE_S
            self._idle_timer = asyncio.get_running_loop().call_later(wait_s, self._close_if_idle)

    def pause_writing(self) -> None:
        """Delay the next request until the client has read enough of its response."""
        self._drained = asyncio.get_running_loop().create_future()

    def resume_writing(self) -> None:
        if self._drained is not None:
            self._drained.set_result(None)
            self._drained = None

    def force_close(self) -> None:
        """Close the connection, after sending what is already buffered."""
        if self.transport is not None:
            self.transport.close()
        self._detach()

    def connection_lost(self, exc: Exception | None) -> None:
        self.resume_writing()
        self._detach()

    def _detach(self) -> None:
        """Stop managing the connection, without closing it."""
        self.transport = None
        self._server.open_connections.discard(self)
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def _hand_to_aiohttp(self, data: bytes) -> None:
        """Transfer the connection to aiohttp, together with the unhandled bytes in `data`."""
        transport = self.transport
        if transport is None:
            return
        self._detach()

        protocol = self._server.fallback()
        self._server.limits.opened(protocol)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        protocol.data_received(data)
        transport.resume_reading()


def _header_lines(headers: dict[str, str]) -> str:
    return "\r\n".join(map(": ".join, headers.items())) + "\r\n"


@lru_cache(1)
def _end_of_head(now_s: int) -> str:
    """Return the Date and Server headers, and the empty line that ends the head of a response."""
    return _header_lines({"Date": formatdate(now_s, usegmt=True), "Server": SERVER_SOFTWARE}) + "\r\n"
