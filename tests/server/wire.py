"""A raw RPC connection."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from neumann.format import rpc

RESPONSE_TIMEOUT_S = 10.0


class Wire:
    """One connection, byte by byte."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._unpacker = rpc.new_unpacker()

    def send(self, *plain: object) -> None:
        """Send these messages unchanged."""
        self.send_bytes(b"".join(rpc.pack(one) for one in plain))

    def send_bytes(self, data: bytes) -> None:
        self._writer.write(data)

    async def drain(self) -> None:
        """Wait until the kernel has taken everything, or the server has closed the connection."""
        with contextlib.suppress(ConnectionError):
            await self._writer.drain()

    async def close(self) -> None:
        """Close the connection."""
        self._writer.close()
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()

    async def response(self) -> Any:
        """The next message; None when the server has closed the connection."""
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while True:
                for message in self._unpacker:
                    return message
                try:
                    data = await self._reader.read(1 << 16)
                except ConnectionResetError:
                    return None
                if not data:
                    return None
                self._unpacker.feed(data)

    async def request(self, method: object, params: object) -> Any:
        """Send one request; returns (error, result)."""
        self.send((rpc.REQUEST, 7, method, params))
        response = await self.response()
        assert response is not None
        assert response[:2] == (rpc.RESPONSE, 7)
        return response[2:]
