"""A listening port that takes plain and encrypted connections.

The first byte tells which one it is: TLS begins with 0x16, and no request of ours does. Which kinds are taken
is [security] tls, and may change while the port is open. A connection gets its protocol when it has said what
it is. Until then it has one of a few places here. When all are taken, new connections wait in the kernel, and
the oldest one ends as soon as it has had time for a handshake.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable

from neumann.config import split_address
from neumann.env.tls import Tls
from neumann.errors import ConfigError, InUse

_PLACES_MIN, _PLACES_MAX = 16, 256
_ENTERING_S, _ENTERING_S_MIN = 10.0, 0.25
_BACKLOG = 1024
_PAUSE_S = 0.01
_SHORT_OF_FILES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_TLS_BEGINS = b"\x16"


class Listener:
    """`make` gives the protocol of each connection, and bounds them by `connections_max`. The places here
    take an eighth more descriptors. `rejected` gets the host and the error of each failed TLS handshake."""

    def __init__(
        self,
        make: Callable[[], asyncio.BaseProtocol],
        tls: Tls,
        connections_max: int,
        rejected: Callable[[str, OSError], None] = lambda host, error: None,
    ) -> None:
        self._rejected = rejected
        self.make = make
        self._tls = tls
        self._sockets: list[socket.socket] = []
        self._places = min(max(connections_max // 8, _PLACES_MIN), _PLACES_MAX)
        self._entering: dict[asyncio.Task[None], float] = {}

    async def open(self, address: str) -> None:
        """Bind to all addresses of the name, and listen. OSError if that is not possible."""
        host, port = split_address(address)
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        try:
            for family, target in dict.fromkeys((family, target) for family, *_, target in found):
                self._sockets.append(socket.create_server(target, family=family, backlog=_BACKLOG))
        except OSError:
            self.close()
            raise
        for each in self._sockets:
            each.setblocking(False)
            loop.add_reader(each, self._accept, each)

    def close(self) -> None:
        """Accept no more. Connections that have their protocol stay."""
        sockets, self._sockets = self._sockets, []
        for each in sockets:
            asyncio.get_running_loop().remove_reader(each)
            each.close()
        for task in list(self._entering):
            task.cancel()

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        if len(self._entering) >= self._places:
            oldest, begun_s = next(iter(self._entering.items()))
            if loop.time() - begun_s < _ENTERING_S_MIN:
                self._pause(listening)
                return
            del self._entering[oldest]
            oldest.cancel()
        while len(self._entering) < self._places:
            try:
                accepted, peer = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                if error.errno not in _SHORT_OF_FILES:
                    raise
                self._pause(listening)
                return
            task = loop.create_task(self._enter(accepted, str(peer[0]) if peer else ""))
            self._entering[task] = loop.time()
            task.add_done_callback(lambda ended: self._entering.pop(ended, None))

    def _pause(self, listening: socket.socket) -> None:
        """Accept nothing for a moment. Otherwise the loop would call `_accept` again and again."""
        loop = asyncio.get_running_loop()
        loop.remove_reader(listening)
        loop.call_later(_PAUSE_S, self._resume, listening)

    def _resume(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    async def _enter(self, accepted: socket.socket, host: str) -> None:
        """Give the connection its protocol, after the TLS handshake if it has one."""
        try:
            accepted.setblocking(False)
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(_ENTERING_S):
                certificates = self._tls.now
                first = await _first_byte(accepted) if certificates.mode != "off" else b""
                is_encrypted = first == _TLS_BEGINS
                if certificates.mode == "require" and not is_encrypted:
                    accepted.close()
                    if first:  # a port probe sends nothing
                        self._rejected(host, ConnectionError("the client does not use TLS"))
                    return
                await asyncio.get_running_loop().connect_accepted_socket(
                    self.make, accepted, ssl=certificates.server if is_encrypted else None
                )
        except ssl.SSLError as error:
            accepted.close()
            self._rejected(host, error)
        except (OSError, TimeoutError):  # it went away, or sent nothing
            accepted.close()
        except BaseException:
            accepted.close()
            raise


def check_bindable(key: str, address: str) -> None:
    """Raise InUse if the port is taken, or ConfigError for an unusable address. `key` names the setting."""
    host, port = split_address(address)
    try:
        family, kind, protocol, _, target = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(target)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise InUse(
                f"{key}: {address} is in use by another process",
                remedy="stop that process, or choose another port",
            ) from error
        raise ConfigError(f"{key}: can't listen on {address}: {error.strerror}") from error


async def _first_byte(accepted: socket.socket) -> bytes:
    """What the client sends first. It stays in the socket."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()
    loop.add_reader(accepted, _end, ready)
    try:
        await ready
    finally:
        loop.remove_reader(accepted)
    return accepted.recv(1, socket.MSG_PEEK)


def _end(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)
