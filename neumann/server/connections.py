"""Limits the HTTP connections of a node, so that it keeps descriptors for its files and peers.

At the limit, a new connection replaces the one that has been idle longest, starting with those that have not
sent a complete request yet. If none is idle, the new connection gets a 503.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from neumann.server.request import Connection

IDLE_S = 60.0
"""A connection is closed after this long without a complete request, even if part of a header has come."""
_REFUSAL = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\n"
    b"Content-Type: application/json\r\n\r\n"
    b'{"error": "all connections are in use", "code": "unavailable", "remedy": "try again soon",'
    b' "detail": {"busy": true}}\n'
)
_BUSY = float("inf")


class Connections:
    """Tracks when each connection of a server was last used. Runs on the event loop."""

    def __init__(self, most: int) -> None:
        self._connections_max = most
        self._last_used: dict[Connection, float] = {}

    def admit(self, make: Callable[[], asyncio.BaseProtocol]) -> asyncio.BaseProtocol:
        """The protocol of a new connection: what `make` returns, or a refusal."""
        living = self.living()
        self._last_used = {one: self._last_used[one] for one in living}
        if len(living) >= self._connections_max:
            living.sort(key=self._last_used.__getitem__)
            for one in living[: len(living) + 1 - self._connections_max]:
                if self._last_used[one] == _BUSY:
                    return _Refusal()
                one.force_close()
        return make()

    def living(self) -> list[Connection]:
        """Return the connections that are still open."""
        return [one for one in self._last_used if one.transport is not None]

    def opened(self, connection: Connection) -> None:
        """Register a connection that has not sent a request yet."""
        self._last_used[connection] = 0.0

    def begin(self, connection: Connection) -> None:
        """Mark a connection as busy with a request, so that no new connection replaces it."""
        self._last_used[connection] = _BUSY

    def end(self, connection: Connection) -> None:
        """Mark a connection as idle, because its request has been handled."""
        self._last_used[connection] = asyncio.get_running_loop().time()

    def idle_s(self, connection: Connection) -> float:
        """Return how long a connection has been idle, or 0 while it is busy."""
        return max(0.0, asyncio.get_running_loop().time() - self._last_used[connection])


class _Refusal(asyncio.Protocol):
    """Sends a 503 and closes the connection, without reading a request."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        out = cast(asyncio.Transport, transport)
        out.write(_REFUSAL)
        out.close()
