"""The fallback path: aiohttp reads the request and sends the response.

It takes whatever HTTP/1.1 allows: requests that come in pieces, chunked bodies, responses in parts.
Simple requests take http_fast_path.py. Both paths call the same function for each request (dispatch.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import HttpVersion11, web

from neumann.errors import BadInput
from neumann.server.dispatch import Dispatch
from neumann.server.http import Response, error_response
from neumann.server.request import AiohttpRequest

_CONTINUE = "100-continue"
_EXPECTATION_FAILED = 417


class AiohttpHandler:
    """Passes the requests of aiohttp's server to `Dispatch`."""

    def __init__(self, dispatch: Dispatch) -> None:
        self._dispatch = dispatch

    async def handle(self, raw: web.BaseRequest) -> web.StreamResponse:
        """Answer an Expect header, if there is one, and then dispatch the request."""
        common = self._dispatch.common_headers
        request = AiohttpRequest(raw, common)

        expected = raw.headers.get("Expect", "")
        if expected and raw.version == HttpVersion11:
            if expected.lower() != _CONTINUE:
                error = BadInput(f"Expect: {expected:.40}", remedy="leave it out, or send 100-continue")
                return _to_aiohttp(error_response(error, _EXPECTATION_FAILED), common)
            await raw.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            raw.writer.output_size = 0  # the response has not started

        response = await self._dispatch.handle(request)
        request.limit_unread_body()
        return response if isinstance(response, web.StreamResponse) else _to_aiohttp(response, common)


def _to_aiohttp(response: Response, common: Mapping[str, str]) -> web.Response:
    return web.Response(body=response.body, status=response.status, headers={**common, **response.headers})
