"""Builds the responses of the HTTP server, including errors, and counts them.

All routes follow these rules:

- A failure is never a 2xx.
- Every error is `{"error", "code", "remedy"}`, some with `detail`, and has the status of its class.
- 503 (with Retry-After) means that nothing was done, and 504 that the outcome is unknown.
- The node finishes a request even if the client disconnects, except a query or a summary of changes.
"""

import json
from collections.abc import Mapping

from neumann.errors import NeumannError, Unauthorized
from neumann.node.replica.metrics import Histogram

_RETRY_AFTER_S = 1

_to_json = json.JSONEncoder(ensure_ascii=False).encode


class HttpCounters:
    """Requests by (route, status), and the duration of requests by route. Used only on the event loop."""

    def __init__(self) -> None:
        self.requests: dict[tuple[str, int], int] = {}
        self.seconds: dict[str, Histogram] = {}

    def count(self, route: str, status: int, elapsed_ns: int) -> None:
        """Count one completed request."""
        self.requests[route, status] = self.requests.get((route, status), 0) + 1
        if route not in self.seconds:
            self.seconds[route] = Histogram()
        self.seconds[route].observe_ns(elapsed_ns)


class Response:
    """A response whose whole body is in memory. Streamed responses use aiohttp's class instead."""

    __slots__ = ("body", "headers", "status")

    def __init__(
        self,
        body: bytes = b"",
        content_type: str = "application/json",
        *,
        status: int = 200,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        self.body = body
        self.status = status
        self.headers = {**(headers or {}), "Content-Type": content_type}
        if "\n" in "".join(self.headers.values()):
            raise ValueError(f"a value with a line break would be another header: {self.headers}")


def json_response(body: object, *, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Build a JSON response. It ends in a newline, for users of curl."""
    data = (_to_json(body) + "\n").encode(errors="backslashreplace")
    return Response(data, status=status, headers=headers)


def error_response(error: NeumannError, status: int | None = None) -> Response:
    """Build the response for an error. `status` overrides the status of the error's class."""
    status = status or error.http_status
    body: dict[str, object] = {"error": error.message, "code": error.code, "remedy": error.remedy}
    if error.detail:
        body["detail"] = error.detail

    headers = {"Retry-After": str(_RETRY_AFTER_S)} if status in (429, 503) else {}
    if status == Unauthorized.http_status:
        headers["WWW-Authenticate"] = "Bearer"
    return json_response(body, status=status, headers=headers)
