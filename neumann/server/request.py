"""Requests as handlers get them.

A `Request` has arrived completely, and gets one response. aiohttp reads all others: an `AiohttpRequest` may
still send its body, and get its response in parts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from typing import Any, Protocol, TypeVar

from aiohttp import web
from multidict import CIMultiDictProxy

from neumann.errors import BadInput, TooLarge, Unavailable
from neumann.format.limits import HTTP_BODY_BYTES_MAX, VALUE_LIMIT_TEXT

BODY_S = 120.0
"""How long a request may take to send its body."""
_REST_BYTES_MAX = 128 * 1024 * 1024
_CONNECTED_CHECK_S = 0.2

T = TypeVar("T")


class Connection(Protocol):
    """What a request came on. `transport` is None when it has ended."""

    transport: asyncio.Transport | None

    def force_close(self) -> None:
        """End it now."""


class Request:
    """A request that has arrived completely."""

    __slots__ = ("_body", "connection", "headers", "inputs", "method", "path", "query", "sender")

    def __init__(
        self,
        method: str,
        target: str,
        headers: CIMultiDictProxy[str],
        connection: Connection,
        body: bytes = b"",
    ) -> None:
        self.method = method
        self.path, _, self.query = target.partition("?")
        """Both as they were sent, with %XX."""
        self.headers = headers
        self.connection = connection
        self.inputs: Mapping[str, object] | None = None
        """The validated inputs, for the audit log."""
        self.sender = ""
        """Who sent a write: the name of its token, or else the client's address."""
        self._body = body

    def header(self, name: str) -> str | None:
        """The value of a header, or None if it is absent. One that is there several times is a list."""
        return ", ".join(self.headers.getall(name)) if name in self.headers else None

    async def read(self) -> bytes:
        """The whole body."""
        return self._body

    def streaming(self) -> AiohttpRequest:
        """Call it before a response that is sent in parts, and before doing anything."""
        raise NeedsStreaming


class NeedsStreaming(Exception):
    """The response comes in parts, so aiohttp has to send it."""


class AiohttpRequest(Request):
    """A request whose body may still be in flight, and whose response may be sent in parts."""

    __slots__ = ("_common", "_raw")

    def __init__(self, raw: web.BaseRequest, common: Mapping[str, str]) -> None:
        target = raw.rel_url.raw_path_qs
        super().__init__(raw.method, target, raw.headers, raw.protocol)
        self._raw = raw
        self._common = common

    async def read(self) -> bytes:
        """The whole body. BadInput if it takes too long: its connection can't end for a new one."""
        try:
            async with asyncio.timeout(BODY_S):
                return await self._read()
        except TimeoutError:
            raise BadInput(f"the body did not arrive within {BODY_S:g} s; nothing was done") from None
        except (ConnectionError, RuntimeError, web.RequestPayloadError) as error:
            # The first two mean that the client has gone: during the read, or before it.
            raise BadInput(f"the body is incomplete: {error}") from None

    async def _read(self) -> bytes:
        body = bytearray()
        while part := await self._raw.content.readany():
            body += part
            if len(body) > HTTP_BODY_BYTES_MAX:
                raise TooLarge(
                    f"request above {HTTP_BODY_BYTES_MAX} bytes",
                    remedy=f"split the batch, or the value: {VALUE_LIMIT_TEXT}",
                )
        return bytes(body)

    def streaming(self) -> AiohttpRequest:
        return self

    async def begin(self, response: web.StreamResponse) -> None:
        """Send the head of a response that comes in parts."""
        for name, value in self._common.items():
            response.headers.setdefault(name, value)
        await response.prepare(self._raw)

    def leave_rest(self) -> None:
        """A client that still sends its body may see the response only afterwards, so the rest is read, but
        not if it is huge: that would slow all others."""
        length, transport = self._raw.content_length, self._raw.transport
        is_huge = length is None or length > _REST_BYTES_MAX
        if is_huge and not self._raw.content.is_eof() and transport is not None:
            transport.pause_reading()


async def while_connected(request: Request, work: Coroutine[Any, Any, T]) -> T:
    """The result of `work`, which is cancelled if the client goes away."""
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait((task,), timeout=_CONNECTED_CHECK_S))[0]:
            if request.connection.transport is None:
                raise Unavailable("the client disconnected before the response")
        return task.result()
    finally:
        task.cancel()
