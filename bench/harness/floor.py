"""The floor of `shared_calls`: the barest Python program that has a shared store's process boundary.

A blocking server on a Unix socket appends each write to a preallocated file and syncs it, or looks up a dict.
It has no checksums, conditions, limits or sessions.
"""

from __future__ import annotations

import multiprocessing
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack

from bench.harness.orders import Order, with_fee
from neumann.env.disk import RealDisk

_LOG_BYTES = 64 * 1024 * 1024
_RECEIVE_BYTES = 64 * 1024
_COMMITS_PER_JOB = 3


class FloorApplication:
    """Has the calls of an application that cannot avoid a round trip. A transaction reads cached rows."""

    def __init__(self, directory: Path) -> None:
        self._socket, theirs = socket.socketpair()
        self._server = multiprocessing.get_context("spawn").Process(target=_serve, args=(theirs, directory))
        self._server.start()
        theirs.close()
        self._responses = _messages(self._socket)
        self._pack = msgpack.Packer().pack
        self._cache: dict[str, bytes] = {}

    def put_all(self, rows: Mapping[str, Order]) -> None:
        packed = {key: self._pack(value) for key, value in rows.items()}
        self._call(packed)
        self._cache.update(packed)

    def get(self, key: str) -> Any:
        return msgpack.unpackb(self._call(key))

    def put(self, key: str, value: Order) -> None:
        self._call({key: self._pack(value)})

    put_in_turn = put

    def change_together(self, keys: Sequence[str]) -> None:
        self.put_all({key: with_fee(msgpack.unpackb(self._cache[key])) for key in keys})

    def increment(self) -> None:
        self.put("requests", {"used": 1})

    def add_job(self) -> None:
        self.put("job", {"invoice": 7})

    def add_and_run_job(self) -> None:
        for _ in range(_COMMITS_PER_JOB):
            self.add_job()

    def close(self) -> None:
        self._socket.close()
        self._server.join()

    def _call(self, request: str | dict[str, bytes]) -> Any:
        self._socket.sendall(self._pack(request))
        _, response = next(self._responses)
        return response


def _serve(connection: socket.socket, directory: Path) -> None:
    """A request is a key to read, or a map of rows to write."""
    rows: dict[str, bytes] = {}
    pack = msgpack.Packer().pack
    offset = 0
    with closing(RealDisk().open(str(directory / "log"), write=True, create=True)) as log:
        log.allocate(_LOG_BYTES)
        log.sync()
        for data, request in _messages(connection):
            if type(request) is str:
                connection.sendall(pack(rows[request]))
                continue
            log.pwrite(data, offset)
            log.sync()
            offset += len(data)
            rows.update(request)
            connection.sendall(pack(offset))


def _messages(connection: socket.socket) -> Iterator[tuple[bytes, Any]]:
    """Yield the bytes and the value of each message. Only one is in flight at a time."""
    data = b""
    while more := connection.recv(_RECEIVE_BYTES):
        data += more
        try:
            message = msgpack.unpackb(data)
        except ValueError:  # The rest is still to come.
            continue
        yield data, message
        data = b""
