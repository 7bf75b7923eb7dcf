"""The files of a published snapshot over HTTP, against a real node."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import shutil
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest

from neumann.env.disk import RealDisk, RealFile
from neumann.env.interfaces import File
from neumann.server import snapshots
from tests.server.conftest import Reply, Web

pytestmark = pytest.mark.integration


class Snapshot(NamedTuple):
    """The files of a snapshot with one table, and the route to them."""

    manifest: Path
    table: Path
    route: str
    base: str

    def url(self, path: Path) -> str:
        """The route to one of the files."""
        return self.base + self.route + path.name


async def snapshot(web: Web) -> Snapshot:
    """Write a row and make a snapshot."""
    await web.request("PUT", "/kv/t/k", "v" * 1000)
    taken = (await web.request("POST", "/admin/snapshot")).body
    one = (await web.request("GET", f"/admin/snapshots/{taken['id']}")).body
    manifest = Path(one["path"], "manifest")
    table = manifest.with_name(f"{one['tables'][0]['digest']}.table")
    return Snapshot(manifest, table, f"/admin/snapshots/{taken['id']}/files/", web.url)


async def test_the_files_of_a_snapshot(web: Web) -> None:
    taken = await snapshot(web)
    for path in (taken.manifest, taken.table):
        content, url = path.read_bytes(), taken.url(path)
        size = len(content)
        async with web.session.get(url) as complete:
            assert (complete.status, await complete.read()) == (200, content)
            assert (complete.headers["accept-ranges"], complete.headers["x-neumann-node"]) == ("bytes", "n1")
        for byte_range, first, end in (
            ("5-9", 5, 10),
            ("10-", 10, size),
            ("-7", size - 7, size),
            ("0-", 0, size),
        ):
            async with web.session.get(url, headers={"Range": f"bytes={byte_range}"}) as part:
                assert (part.status, await part.read()) == (206, content[first:end])
                assert part.headers["content-range"] == f"bytes {first}-{end - 1}/{size}"
    for absent, status in (("x.table", 400), ("..%2Fmanifest", 400), (f"{'0' * 64}.table", 404)):
        assert (await web.request("GET", taken.route + absent)).status == status
    assert (await web.request("GET", "/admin/snapshots/9-9/files/manifest")).status == 404


async def test_ranges_beyond_the_end_of_a_file(web: Web) -> None:
    """Bug: `bytes=-0` got the whole file as a part, and a request beyond the end did not learn where the end
    is."""
    taken = await snapshot(web)
    size = taken.table.stat().st_size
    for byte_range in (f"{size}-", "-0", f"{size + 5}-{size + 9}"):
        async with web.session.get(
            taken.url(taken.table), headers={"Range": f"bytes={byte_range}"}
        ) as refused:
            assert (refused.status, (await refused.json())["code"]) == (416, "bad_input")
            assert refused.headers["content-range"] == f"bytes */{size}"


async def test_a_range_that_is_not_one_of_bytes_is_ignored(web: Web) -> None:
    """Bug: other units and several ranges were refused. A server that does not support them has to send the
    whole file."""
    taken = await snapshot(web)
    content = taken.table.read_bytes()
    for ignored in ("lines=1-2", "bytes=0-1,4-5", "bytes=9-5", "bytes=", "bytes"):
        async with web.session.get(taken.url(taken.table), headers={"Range": ignored}) as complete:
            assert (complete.status, await complete.read()) == (200, content), ignored
            assert "content-range" not in complete.headers


async def test_a_table_that_the_manifest_does_not_name(web: Web) -> None:
    """Bug: the server sent any file in the directory that had the name of a table."""
    taken = await snapshot(web)
    other = taken.table.with_name(f"{'1' * 64}.table")
    shutil.copyfile(taken.table, other)
    assert (await web.request("GET", taken.route + other.name)).status == 404


async def test_only_the_head_of_a_file(web: Web) -> None:
    """Bug: HEAD sent the file. A client with a kept connection took it for the start of the next response."""
    taken = await snapshot(web)
    size = taken.table.stat().st_size
    async with web.session.head(taken.url(taken.table), headers={"Range": "bytes=0-9"}) as head:
        assert (head.status, head.headers["content-length"]) == (200, str(size))
    received = await asyncio.to_thread(_raw, web.url, f"HEAD {taken.route}{taken.table.name}")
    assert received.startswith(b"HTTP/1.1 200")
    assert received.endswith(b"\r\n\r\n")
    assert received.count(b"\r\n\r\n") == 1


async def test_a_disk_error_before_the_first_byte(web: Web, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a file that could not be opened was reported as `this is a bug in neumann`, without a remedy."""
    taken = await snapshot(web)

    route, kept, opens = f"{taken.route}{taken.table.name}", taken.table.read_bytes(), RealDisk.open

    def has_no_more(disk: RealDisk, path: str, **how: bool) -> File:
        if path == str(taken.table):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), path)
        return opens(disk, path, **how)

    def is_refusal(reply: Reply, why: str) -> bool:
        body = reply.body
        is_ours = (reply.status, body["code"]) == (500, "storage_failed") and "checksums" in body["remedy"]
        return is_ours and why in body["error"]

    with monkeypatch.context() as patch:
        patch.setattr(RealDisk, "open", has_no_more)
        assert is_refusal(await web.request("GET", route), "Too many open files")
    taken.table.unlink()
    taken.table.symlink_to(taken.table)
    for target in (route, "/admin/snapshots"):
        assert is_refusal(await web.request("GET", target), "Too many levels of symbolic links")
    taken.table.unlink()
    os.mkfifo(taken.table)
    reply = await web.request("GET", route)
    assert (reply.status, reply.body["code"]) == (503, "corrupt")
    assert "is a FIFO" in reply.body["error"]
    taken.table.unlink()
    taken.table.write_bytes(kept)
    async with web.session.get(taken.url(taken.table)) as complete:
        assert (complete.status, await complete.read()) == (200, kept)


def _raw(url: str, request: str) -> bytes:
    """All bytes that the server sends until it closes the connection."""
    host, port = url.removeprefix("http://").split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(f"{request} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n".encode())
        return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def small_steps(patch: pytest.MonkeyPatch, size: int, second: Callable[[bytes], bytes]) -> None:
    """The server sends files in steps of 64 bytes. `second` replaces the read of the second and later steps;
    `size` tells such a step from other reads."""
    pread = RealFile.pread

    def read(file: RealFile, length: int, offset: int) -> bytes:
        data = pread(file, length, offset)
        return second(data) if length == 64 and offset and file.size() == size else data

    patch.setattr(snapshots, "_CHUNK_BYTES", 64)
    patch.setattr(RealFile, "pread", read)


def _fails(data: bytes) -> bytes:
    raise OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize(
    ("second", "why"), [(_fails, "Input/output error"), (lambda data: data[:5], "the file ends at 69")]
)
async def test_a_file_that_can_t_be_read_to_its_end_is_cut_off(
    web: Web,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    second: Callable[[bytes], bytes],
    why: str,
) -> None:
    """Bug: the error response was written into the body, as bytes of the file. After a short read the client
    waited for the rest for ever."""
    taken = await snapshot(web)
    content = taken.table.read_bytes()
    with monkeypatch.context() as patch:
        small_steps(patch, len(content), second)
        async with asyncio.timeout(5):
            received = await asyncio.to_thread(_raw, web.url, f"GET {taken.route}{taken.table.name}")
    head, _, body = received.partition(b"\r\n\r\n")
    assert f"Content-Length: {len(content)}".encode() in head
    assert body == content[:64]
    assert f"aborted after 64 of {len(content)} bytes" in caplog.text
    assert why in caplog.text
    async with web.session.get(taken.url(taken.table)) as complete:
        assert await complete.read() == content


async def test_a_client_that_stops_reading_a_file(
    web: Web, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Bug: this was logged as a bug in neumann, and counted as a response with status 500."""
    caplog.set_level(logging.INFO)
    taken = await snapshot(web)
    is_gone = threading.Event()

    def second(data: bytes) -> bytes:
        is_gone.wait(5)
        time.sleep(0.01)
        return data

    with monkeypatch.context() as patch:
        small_steps(patch, taken.table.stat().st_size, second)
        async with aiohttp.ClientSession() as session, session.get(taken.url(taken.table)) as begun:
            assert begun.status == 200
            begun.close()
            is_gone.set()
            async with asyncio.timeout(5):
                while "the client disconnected" not in caplog.text:
                    await asyncio.sleep(0.01)
    assert "bug" not in caplog.text
    assert "failed" not in caplog.text
    assert 'code="500"' not in (await web.request("GET", "/metrics")).body
