"""The listening sockets of a node process.

They do not use `create_unix_server`. From Python 3.13 on it looks up and deletes the path that a socket was
bound to, which for a long path went through a descriptor that has been closed since.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Iterator

from neumann.env import local
from neumann.env.io_thread import RealIoThread

log = logging.getLogger(__name__)

Handler = Callable[[socket.socket], Awaitable[object]]
_CHECK_S, _RETRY_S = 0.25, 0.05


class Sockets:
    def __init__(self, data_dir: str) -> None:
        self._data_dir, self._run = data_dir, local.run_directory(data_dir)
        self._stat = os.stat(self._run)
        self._served: dict[str, tuple[Handler, asyncio.Task[None]]] = {}

    def serve(self, name: str, handle: Handler, listening: socket.socket | None = None) -> None:
        """Pass each connection to `handle`."""
        task = asyncio.create_task(_accept(listening or local.listen(self._data_dir, name), handle))
        if name in self._served:
            self._served[name][1].cancel()
        self._served[name] = handle, task

    @contextlib.contextmanager
    def serving(self, name: str, handle: Handler) -> Iterator[None]:
        self.serve(name, handle)
        try:
            yield
        finally:
            self._served.pop(name)[1].cancel()

    async def keep(self, stop: asyncio.Event, expects_cleanup: Callable[[], bool]) -> None:
        """Create deleted sockets again. If their directory is gone, so are this process's locks: it stops,
        and the attached applications start another one. Either would defeat a cleanup at exit."""
        thread = RealIoThread("sockets")
        while True:
            await asyncio.sleep(_CHECK_S)
            with contextlib.suppress(OSError):  # a failed lookup is not a deletion; both are tried again
                served, names = set(self._served), await thread.run(self._list)
                if stop.is_set():
                    return
                if expects_cleanup():
                    continue
                if names is None:
                    log.warning("the node process stops: %s was deleted or replaced", self._run)
                    return stop.set()
                for name in served.intersection(self._served).difference(names):
                    self.serve(name, self._served[name][0])
                    log.warning("%s/%s was deleted, and has been created again", self._run, name)

    def _list(self) -> list[str] | None:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            if os.path.samestat(self._stat, os.stat(self._run)):
                return os.listdir(self._run)
        return None


async def _accept(listening: socket.socket, handle: Handler) -> None:
    listening.setblocking(False)
    with listening:
        while True:
            try:
                await handle((await asyncio.get_running_loop().sock_accept(listening))[0])
            except OSError:  # no descriptor is free, or the client has gone
                await asyncio.sleep(_RETRY_S)
            except Exception:
                log.exception("a local connection could not be served")
