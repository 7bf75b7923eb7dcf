"""/admin/snapshots: the snapshots that this node has published, and their files, to copy them over HTTP.

Only the manifest and the tables that it names can be fetched. The answer states a file's length before its
bytes. If the file can't be read to its end, the connection breaks, so that no client takes a part for the
whole.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from aiohttp import web

from neumann.env.doors import Lane, ReadableFile
from neumann.errors import BadInput, Corrupt, NotFound, StorageFailed
from neumann.format import names
from neumann.node.inputs import Inputs
from neumann.node.node import Node
from neumann.server.http import Answer, answer, error_answer
from neumann.server.request import GeneralRequest, Request
from neumann.server.routes import BYTES, Header, Reply, route
from neumann.snapshot import listing
from neumann.snapshot.publish import Published, list_published, table_path

_CHUNK_BYTES = 1024 * 1024
_NOT_SATISFIABLE = 416
_ONE_RANGE = re.compile(r"bytes=(?:(\d{1,19})-(\d{0,19})|-(\d{1,19}))", re.ASCII | re.IGNORECASE)
_RANGE = Header("Range", "one range of bytes: bytes=0-1023")
_REMEDY = "check this node's disk; neumann-admin verify-checksums tells what can't be read there"
_log = logging.getLogger(__name__)


class SnapshotRoutes:
    """The handlers."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lane: Lane = node.env.lane("snapshots")

    async def close(self) -> None:
        """End the thread that reads files."""
        self._lane.close()

    @route("GET", "/admin/snapshots", "metrics")
    async def get_snapshots(self, request: Request, inputs: Inputs) -> Answer:
        """The snapshots that this node has published, newest first."""
        return answer({"snapshots": [listing.summary(found) for found in await self._published()]})

    @route("GET", "/admin/snapshots/{id}", "backup")
    async def get_snapshot(self, request: Request, inputs: Inputs) -> Answer:
        """One published snapshot, with its tables."""
        return answer(listing.detail(await self._find(inputs["id"])))

    @route("GET", "/admin/snapshots/{id}/content", "backup")
    async def get_content(self, request: Request, inputs: Inputs) -> Answer:
        """Its rows and content digest, counted by another member where there is one. `rows` is null while it
        counts: ask again."""
        return answer(await self._node.counts.ask(inputs["id"]))

    @route(
        "GET",
        "/admin/snapshots/{id}/files/{name}",
        "backup",
        headers=[_RANGE],
        answers=BYTES,
        statuses=[200, 206],
    )
    async def get_file(self, request: Request, inputs: Inputs) -> Reply:
        """The bytes of its manifest or of one of its tables; accepts a Range."""
        streamed = request.in_parts()
        found, name = await self._find(inputs["id"]), inputs["name"]
        digest = names.parse_table(name)
        if name != names.MANIFEST and digest is None:
            raise BadInput(f"{name!r} is no file of a snapshot", remedy="manifest, or a table that it names")
        missing = NotFound(f"snapshot {found.id} has no file {name}")
        if name not in _files_of(found):
            raise missing
        path = f"{found.path}/{name}"
        if digest is not None:
            path = await self._lane.run(partial(table_path, self._node.env.disk, found.path, digest))
        try:
            with _read_errors(path):
                opened: ReadableFile = await self._lane.run(partial(self._node.env.disk.open, path))
        except FileNotFoundError:
            raise missing from None
        try:
            with _read_errors(path):
                size: int = await self._lane.run(opened.size)
            return await self._send(streamed, opened, size)
        finally:
            await self._lane.run(opened.close)

    async def _send(self, request: GeneralRequest, file: ReadableFile, size: int) -> Reply:
        asked = _requested_range(request, size)
        headers = {"Accept-Ranges": "bytes"}
        if asked is not None and not asked:
            refused = error_answer(BadInput(f"Range: the file has {size} bytes"), status=_NOT_SATISFIABLE)
            refused.headers["Content-Range"] = f"bytes */{size}"
            return refused
        if asked is not None:
            headers["Content-Range"] = f"bytes {asked.start}-{asked.stop - 1}/{size}"
        response = web.StreamResponse(status=200 if asked is None else 206, headers=headers)
        response.content_type = "application/octet-stream"
        wanted = range(size) if asked is None else asked
        response.content_length = len(wanted)
        await request.begin(response)
        if request.method != "HEAD":
            await self._send_body(request, response, file, wanted)
        return response

    async def _send_body(
        self, request: Request, response: web.StreamResponse, file: ReadableFile, wanted: range
    ) -> None:
        """Break the connection on an error: a client would take an error answer for bytes of the file."""
        sent = 0
        try:
            for offset in range(wanted.start, wanted.stop, _CHUNK_BYTES):
                length = min(_CHUNK_BYTES, wanted.stop - offset)
                data: bytes = await self._lane.run(partial(file.pread, length, offset))
                if len(data) < length:
                    raise Corrupt(f"the file ends at {offset + len(data)}, before {wanted.stop}")
                await response.write(data)
                sent += length
            await response.write_eof()
            return
        except ConnectionError:
            _log.info("GET %s: the client went away", request.path)
        except Exception as error:
            _log.error("GET %s: cut off behind %d of %d bytes: %s", request.path, sent, len(wanted), error)
        if (transport := request.connection.transport) is not None:
            transport.close()

    async def _find(self, wanted: str) -> Published:
        for found in await self._published():
            if found.id == wanted:
                return found
        raise NotFound(f"this node has no snapshot {wanted}", remedy="GET /admin/snapshots lists them")

    async def _published(self) -> list[Published]:
        directory = self._node.paths.snapshots
        with _read_errors(directory):
            found: list[Published] = await self._lane.run(
                partial(list_published, self._node.env.disk, directory)
            )
        return found


@contextmanager
def _read_errors(path: str) -> Iterator[None]:
    """Turns a failure of the disk into StorageFailed. FileNotFoundError is left to the caller."""
    try:
        yield
    except FileNotFoundError:
        raise
    except OSError as error:
        raise StorageFailed(f"{path} can't be read: {error.strerror or error}", remedy=_REMEDY) from error


def _files_of(found: Published) -> set[str]:
    """The manifest, even a damaged one, and the tables that it names."""
    tables = found.manifest.tables if found.manifest is not None else ()
    return {names.MANIFEST, *(names.table_name(ref.digest) for ref in tables)}


def _requested_range(request: Request, size: int) -> range | None:
    """The offsets that the request asks for: None for the whole file, an empty range if the file ends before
    them. A header that is not one range of bytes is ignored (RFC 9110, section 14.2)."""
    asked = _ONE_RANGE.fullmatch(request.headers.get("Range", "")) if request.method == "GET" else None
    if asked is None:
        return None
    first, last, suffix = asked.groups()
    if suffix:
        return range(max(0, size - int(suffix)), size)
    if last and int(last) < int(first):
        return None
    return range(int(first), min(int(last) + 1, size) if last else size)
