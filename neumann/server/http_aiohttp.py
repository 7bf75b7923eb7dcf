"""The general path: aiohttp reads the request and sends the response.

It takes whatever HTTP/1.1 allows: requests that come in pieces, chunked bodies, responses in parts.
quick.py is the fast path for simple requests. Both call the same function for each request (dispatch.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import HttpVersion11, web

from neumann.errors import BadInput
from neumann.server.dispatch import Dispatch
from neumann.server.http import Response, error_response
from neumann.server.request import GeneralRequest

_CONTINUE = "100-continue"
_EXPECTATION_FAILED = 417


class General:
    """The handler of aiohttp's server."""

    def __init__(self, dispatch: Dispatch) -> None:
        self._dispatch = dispatch

    async def handle(self, framework: web.BaseRequest) -> web.StreamResponse:
        """Handle one request."""
        common = self._dispatch.common_headers
        request = GeneralRequest(framework, common)
        expected = framework.headers.get("Expect", "")
        if expected and framework.version == HttpVersion11:
            if expected.lower() != _CONTINUE:
                error = BadInput(f"Expect: {expected:.40}", remedy="leave it out, or send 100-continue")
                return _response(error_response(error, _EXPECTATION_FAILED), common)
            await framework.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            framework.writer.output_size = 0  # the response has not started
        answer = await self._dispatch.answer(request)
        request.leave_rest()
        return answer if isinstance(answer, web.StreamResponse) else _response(answer, common)


def _response(answer: Response, common: Mapping[str, str]) -> web.Response:
    return web.Response(body=answer.body, status=answer.status, headers={**common, **answer.headers})
