"""Fetches one file from a peer, in chunks, under a temporary name. The file gets its own once it is verified.

Fetched files never change (tables are named by their digest, sealed segments by their first index). So after
a broken connection or a restart, the part that is already here is not fetched again. But it is written again,
because its fsync may have failed, or may not have happened. A file that fails its check is deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, NamedTuple

from neumann.env.files import write_again
from neumann.env.interfaces import Disk, IoThread, Net
from neumann.errors import Corrupt, OutcomeUnknown, Unavailable
from neumann.format import names

CHUNK_BYTES = 1024 * 1024
_CHUNKS_AT_ONCE = 4
_CALL_TIMEOUT_S = 10.0
_TRIES = 3
_RETRY_S = 0.5


class Part(NamedTuple):
    """One file, fetched with `method`(*params, offset, length). `bytes` is its size, None if that is unknown.

    `verify`(path) raises Corrupt if the file is not the requested one.
    """

    method: str
    params: list[object]
    bytes: int | None
    path: str
    verify: Callable[[str], None]


async def fetch_part(
    net: Net, address: str, disk: Disk, io_thread: IoThread, part: Part
) -> AsyncIterator[int]:
    """Fetch the file; yields the size of each chunk. Unavailable or OutcomeUnknown: what has arrived is kept.
    Corrupt: the peer does not send the requested file."""
    building = part.path + names.TEMPORARY
    offset = await io_thread.run(partial(_begin, disk, building, part.bytes))
    step = CHUNK_BYTES * _CHUNKS_AT_ONCE
    for start in range(0, offset, step):
        await io_thread.run(partial(_again, disk, building, start, min(offset, start + step)))
    is_short = False
    while not is_short and (part.bytes is None or offset < part.bytes):
        end = offset + step
        if part.bytes is not None:
            end = min(part.bytes, end)
        calls = [
            call(net, address, part.method, [*part.params, start, min(CHUNK_BYTES, end - start)])
            for start in range(offset, end, CHUNK_BYTES)
        ]
        chunks = await asyncio.gather(*calls)
        if not all(isinstance(chunk, bytes) for chunk in chunks):
            raise Corrupt(f"invalid response from {address} to {part.method} for {part.path}: expected bytes")
        data = b"".join(chunks)
        is_short = len(data) < end - offset
        if is_short and part.bytes is not None:
            raise Corrupt(f"{address} sent {len(data)} bytes of {part.path} where {end - offset} were due")
        await io_thread.run(partial(_append, disk, building, data, offset))
        offset += len(data)
        yield len(data)
    await io_thread.run(partial(_finish, disk, building, part))


async def call(net: Net, address: str, method: str, params: list[object]) -> Any:
    """Call a peer, and repeat the call if the network fails. The error of the last try reaches the caller."""
    for attempt in range(1, _TRIES + 1):
        try:
            return await net.call(address, method, params, _CALL_TIMEOUT_S)
        except (Unavailable, OutcomeUnknown):
            if attempt == _TRIES:
                raise
            await asyncio.sleep(_RETRY_S * attempt)
    raise AssertionError("unreachable")


def _begin(disk: Disk, path: str, size: int | None) -> int:
    """The offset at which to continue: the end of what is already there."""
    if disk.exists(path):
        there = disk.stat(path).size_bytes
        if size is not None and there <= size:
            return there
        disk.unlink(path)
    disk.open(path, write=True, create=True).close()
    disk.sync_dir(path.rpartition("/")[0])
    return 0


def _again(disk: Disk, path: str, begin: int, end: int) -> None:
    file = disk.open(path, write=True)
    try:
        write_again(file, begin, end)
        file.sync()
    finally:
        file.close()


def _append(disk: Disk, path: str, data: bytes, offset: int) -> None:
    file = disk.open(path, write=True)
    try:
        file.pwrite(data, offset)
        file.sync()
    finally:
        file.close()


def _finish(disk: Disk, building: str, part: Part) -> None:
    try:
        part.verify(building)
    except Corrupt:
        disk.unlink(building)
        raise
    disk.rename(building, part.path)
    disk.sync_dir(part.path.rpartition("/")[0])
