"""Sends what one turn of the event loop has for a connection in few pieces.

uvloop makes a system call of each write, and each may wake the other end. So only the first write is sent
immediately, and those that come right after it follow together, at the end of the turn.
"""

from __future__ import annotations

import asyncio
from time import monotonic

_BEHIND_S = 0.0002
"""Less than a round trip. So a client that waits for each response has each message sent immediately."""


class CoalescingWriter:
    __slots__ = ("_later", "_loop", "_transport", "_wrote_s")

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._wrote_s = 0.0
        self._later: list[bytes] = []

    def write(self, data: bytes) -> None:
        """Send this after all that was written before."""
        if not self._later and monotonic() - self._wrote_s > _BEHIND_S:
            self._transport.write(data)
            self._wrote_s = monotonic()
            return
        if not self._later:
            self._loop.call_soon(self._send_rest)
        self._later.append(data)

    def _send_rest(self) -> None:
        later, self._later = self._later, []
        if not self._transport.is_closing():
            self._transport.write(b"".join(later))
