"""The node process's side of the control socket: which applications are attached, and what is sent to them.

embedded/attachment.py has the protocol.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from typing import Any, cast

from neumann.embedded.attachment import ATTACH, ATTACHED, DETACH, DETACHED, LOG, OUTDATED, STARTING
from neumann.format import rpc

LINGER_S = 2.0
"""How long the node outlives an application that died. A web server replaces a worker in less."""
_BACKLOG_BYTES_MAX = 1 << 20


class Applications(logging.Handler):
    """Sets `stop` when no application needs this process any more. As a log handler, it passes the node's
    records to the application that has been attached the longest."""

    def __init__(self, identity: str, rank: tuple[int, int]) -> None:
        super().__init__()
        self.stop = asyncio.Event()
        self.first_attached = asyncio.Event()
        self._identity, self._rank = identity, rank
        self._loop = asyncio.get_running_loop()
        self._attached: list[_Connection] = []
        self._state: list[Any] = [STARTING]
        self._linger = self._loop.call_later(LINGER_S, self.stop.set)

    def accept(self) -> asyncio.Protocol:
        return _Connection(self)

    def announce(self, *state: Any) -> None:
        """Tell the node's state to the attached applications, and to those that attach later."""
        if list(state) != self._state or state == (STARTING,):
            self._state = list(state)
            for connection in self._attached:
                connection.send(self._state)

    async def flush_connections(self) -> None:
        """Give the last messages a second to leave."""
        deadline = self._loop.time() + 1.0
        await asyncio.sleep(0)
        while any(one.backlog for one in self._attached) and self._loop.time() < deadline:
            await asyncio.sleep(0.01)

    def emit(self, record: logging.LogRecord) -> None:
        """Called in any thread."""
        text = self.format(record).encode(errors="replace").decode()
        self._loop.call_soon_threadsafe(self._forward, record.name, record.levelno, text)

    def _forward(self, name: str, level: int, text: str) -> None:
        reader = next((one for one in self._attached if one.backlog < _BACKLOG_BYTES_MAX), None)
        if reader is not None:
            reader.send([LOG, name, level, text])
        elif level >= logging.WARNING:
            sys.stderr.write(f"{logging.getLevelName(level)} {name}: {text}\n")

    def _attach(
        self, connection: _Connection, identity: str, rank: tuple[int, int], may_replace: bool
    ) -> None:
        if self.stop.is_set() or (identity != self._identity and rank > self._rank):
            if may_replace:
                self.stop.set()
            connection.send([OUTDATED])
            return
        if identity == self._identity:
            self._rank = max(self._rank, rank)
        connection.identity, connection.rank = identity, rank
        self._attached.append(connection)
        if self._is_wanted_by(self._attached):
            self._linger.cancel()
        connection.send([ATTACHED, identity == self._identity])
        connection.send(self._state)
        self.first_attached.set()

    def _detach(self, connection: _Connection) -> None:
        if not self._is_wanted_by([one for one in self._attached if one is not connection]):
            self.stop.set()  # it stays attached, and sees the connection end when this process does
        elif connection in self._attached:
            self._attached.remove(connection)
            connection.send([DETACHED])

    def _lose(self, connection: _Connection) -> None:
        if connection in self._attached:
            self._attached.remove(connection)
            if not self._is_wanted_by(self._attached):
                self._linger.cancel()
                self._linger = self._loop.call_later(LINGER_S, self.stop.set)

    def _is_wanted_by(self, attached: list[_Connection]) -> bool:
        """When the applications with this process's settings have left, the others get their own back."""
        if any(one.identity == self._identity for one in attached):
            return True
        return bool(attached) and all(one.rank[0] < self._rank[0] for one in attached)


class _Connection(asyncio.Protocol):
    def __init__(self, applications: Applications) -> None:
        self.identity = ""
        self.rank = (0, 0)
        self._applications = applications
        self._unpacker = rpc.new_unpacker()
        self._transport: asyncio.Transport

    @property
    def backlog(self) -> int:
        return self._transport.get_write_buffer_size()

    def send(self, message: list[Any]) -> None:
        if not self._transport.is_closing():
            self._transport.write(rpc.pack(message))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for kind, *fields in self._unpacker:
            if kind == ATTACH:
                self._applications._attach(self, *fields[:3])
            elif kind == DETACH:
                self._applications._detach(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._applications._lose(self)
