"""The HTTP fast path sends the same bytes as aiohttp, which serves as the reference.

Every connection starts on the fast path, which parses *plain* requests itself. At the first other request,
the connection moves to aiohttp permanently. So a test gets aiohttp's response to any request by sending
`_TO_AIOHTTP` first. `web` is an HTTP client of a real node in this process (see conftest.py).
"""

from __future__ import annotations

import asyncio
import re
import socket
import tracemalloc
from dataclasses import replace
from typing import Any

import pytest

from neumann.config import Config
from neumann.node.replica.applier import Applier
from neumann.server import connections
from neumann.server.http_fast_path import FastPathConnection
from tests.server.conftest import Web, serving

pytestmark = pytest.mark.integration

_CLOSING_REQUEST = b"GET /health/live HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n"
_TO_AIOHTTP = b"GET /health/live HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
# Revisions and times, which differ between two responses to the same request.
_VOLATILE = re.compile(rb'((?i:revision|index|etag)"?:? "?)\d+|(Date: |"time": "|X-Neumann-Time: )[\w:., -]+')


def request(line: str, *headers: str, body: bytes = b"", end: str = "\r\n") -> bytes:
    """Return the bytes of an HTTP/1.1 request. `line` is its method and target, and `end` ends each line."""
    length = [f"Content-Length: {len(body)}"] if body else []
    return end.join([f"{line} HTTP/1.1", "Host: n", *headers, *length, "", ""]).encode("latin-1") + body


BATCH = b'{"ops": [{"put": {"table": "t", "key": "b", "value": 1}}, {"delete": {"table": "t", "key": "c"}}]}'
# Requests that the fast path serves itself.
PLAIN = {
    "a row": request("GET /kv/t/k"),
    "no row": request("GET /kv/t/absent"),
    "a row that the client has": request("GET /kv/t/k", "If-None-Match: *"),
    "a stale read": request("GET /kv/t/k?stale=true"),
    "a put": request("PUT /kv/t/new", "Content-Type: application/json", body='{"ä": [1, null]}'.encode()),
    "a put that expires": request("PUT /kv/t/new?expires_in=60&timeout_s=5", body=b"1"),
    "a put with a condition": request("PUT /kv/t/k", 'If-Match: "999999"', body=b"1"),
    "a put without a value": request("PUT /kv/t/new"),
    "a put of invalid JSON": request("PUT /kv/t/new", body=b"{"),
    "a value above the limit": request("PUT /kv/t/new", body=b'"%s"' % (b"x" * 5000)),
    "a delete": request("DELETE /kv/t/absent"),
    "a key with a slash and a line break": request("GET /kv/t/a/b%2Fc%0A%25"),
    "a key that is not UTF-8": request("GET /kv/t/%FF"),
    "headers in capitals": request("PUT /kv/t/k", "IF-NONE-MATCH: *", "CONTENT-TYPE:text/plain", body=b"1"),
    "spaces around a value, and an empty one": request("GET /kv/t/k", "If-None-Match: \t * \t", "X-Empty:"),
    "keep-alive": request("GET /kv/t/k", "Connection: Keep-Alive"),
    "a get with a body": request("GET /kv/t/k", body=b"ignored"),
    "a page of another origin": request("PUT /kv/t/k", "Origin: http://stranger.example", body=b"1"),
    "a condition that is not read": request("GET /kv/t/k", 'If-Match: "1"'),
    "a batch": request("POST /kv", body=BATCH),
    "a scan": request("GET /kv/t?limit=1&start=k"),
    "an unknown parameter": request("GET /kv/t/k?stael=true"),
    "no route": request("GET /nowhere"),
    "a wrong method": request("POST /kv/t/k", body=b"1"),
    "another route": request("POST /admin/archive/stop", body=b'{"reason": 5}'),
}

# Requests that it hands over to aiohttp.
NOT_PLAIN = {
    "two at once": request("GET /kv/t/k") + request("GET /kv/t/absent"),
    "the start of another": request("PUT /kv/t/new", body=b"1") + b"GET /kv/t/k HTTP/1.1\r\nHo: x\r\n\r\n",
    "close": request("GET /kv/t/k", "Connection: close"),
    "HTTP/1.0": b"GET /kv/t/k HTTP/1.0\r\n\r\n",
    "HEAD": request("HEAD /kv/t/k"),
    "OPTIONS": request("OPTIONS /kv/t/k"),
    "chunks": request("PUT /kv/t/new", "Transfer-Encoding: chunked") + b"2\r\n12\r\n1\r\n3\r\n0\r\n\r\n",
    "bad chunks": request("PUT /kv/t/new", "Transfer-Encoding: chunked") + b"x\r\n",
    "chunks and a length": request("PUT /kv/t/new", "Transfer-Encoding: chunked", body=b"0\r\n\r\n"),
    "a wrong encoding": request("PUT /kv/t/new", "Content-Encoding: gzip", body=b"1"),
    "100-continue": request("PUT /kv/t/new", "Expect: 100-continue", body=b"1"),
    "another expectation": request("PUT /kv/t/new", "Expect: tea", body=b"1"),
    "an upgrade": request("GET /kv/t/k", "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c"),
    "a header twice": request("PUT /kv/t/k", 'If-Match: "1"', 'If-Match: "2"', body=b"1"),
    "a length twice": request("PUT /kv/t/k", "Content-Length: 1", body=b"12"),
    "a negative length": request("PUT /kv/t/k", "Content-Length: -1"),
    "a header of two lines": request("GET /kv/t/k", "X: 1\r\n 2"),
    "a space in a name": request("GET /kv/t/k", "Content-Length : 0"),
    "a header without a colon": request("GET /kv/t/k", "nothing"),
    "a header that is too long": request("GET /kv/t/k", "X: " + "x" * 9000),
    "too many headers": request("GET /kv/t/k", *(f"X{number}: 1" for number in range(200))),
    "an address that is too long": request("GET /kv/t/" + "k" * 9000),
    "no host": b"GET /kv/t/k HTTP/1.1\r\nX: 1\r\n\r\n",
    "a length of many digits": request("PUT /kv/t/k", "Content-Length: " + "0" * 5000 + "1") + b"1",
    "line feeds alone": request("GET /kv/t/k", end="\n"),
    "letters that are not ASCII": request("GET /kv/t/\xc3\xb6", "X: \xc3\xb6"),
    "a whole address": request("GET http://n/kv/t/k"),
    "a fragment": request("GET /kv/t/k#part"),
    "not HTTP": b"\x00\x01\r\n\r\n",
}


async def connect(web: Web) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, _, port = web.url.removeprefix("http://").rpartition(":")
    return await asyncio.open_connection(host, int(port))


def server_end_of(web: Web, writer: asyncio.StreamWriter) -> Any:
    """Return the server's end of this connection, or None if there is none."""
    assert web.server is not None
    ends = {end.transport.get_extra_info("peername"): end for end in web.server.connections.living()}
    return ends.get(writer.get_extra_info("sockname"))


async def exchange(web: Web, *requests: bytes) -> tuple[bytes, bool]:
    """Send these requests on a new connection, and then one that closes it.

    Return all responses without their volatile parts, and whether the connection was still on the fast path
    before the closing request.
    """
    reader, writer = await connect(web)
    responses = b""
    async with asyncio.timeout(20):
        for sent in requests:
            writer.write(sent)
            responses += await reader.read(1 << 20)

        server_end = server_end_of(web, writer)
        writer.write(_CLOSING_REQUEST)
        try:
            responses += await reader.read()
        except ConnectionResetError:
            responses += b"(reset)"
    writer.close()
    return _VOLATILE.sub(rb"\1\2", responses), isinstance(server_end, FastPathConnection)


@pytest.fixture
async def filled(web: Web) -> Web:
    """A node with the row t/k. Revisions now have three digits, so Content-Length does not vary with them."""
    for _ in range(100):
        await web.request("PUT", "/kv/t/k", "välue")
    return web


async def response_to_handover(web: Web) -> bytes:
    """Return the response to `_TO_AIOHTTP` alone."""
    responses, _ = await exchange(web, _TO_AIOHTTP)
    return responses[: responses.index(b"}") + len(b"}\n")]


async def test_plain_requests_get_the_bytes_that_aiohttp_sends(filled: Web) -> None:
    handover = await response_to_handover(filled)

    for name, sent in PLAIN.items():
        from_fast_path, is_fast = await exchange(filled, sent)
        from_aiohttp, is_fast_after_handover = await exchange(filled, _TO_AIOHTTP, sent)

        assert is_fast, name
        assert not is_fast_after_handover, name
        assert handover + from_fast_path == from_aiohttp, name


async def test_all_others_go_to_aiohttp(filled: Web) -> None:
    handover = await response_to_handover(filled)

    for name, sent in NOT_PLAIN.items():
        as_first_request, is_fast = await exchange(filled, sent)
        from_aiohttp, _ = await exchange(filled, _TO_AIOHTTP, sent)

        assert not is_fast, name
        assert handover + as_first_request == from_aiohttp, name


async def test_the_next_request_may_come_before_the_response(filled: Web) -> None:
    """Responses have the order of their requests, even if the last request arrives byte by byte."""
    reader, writer = await connect(filled)
    for sent in (PLAIN["a put"], PLAIN["no row"], *(bytes([byte]) for byte in _CLOSING_REQUEST)):
        writer.write(sent)
        await asyncio.sleep(0)

    async with asyncio.timeout(20):
        responses = await reader.read()
    assert re.findall(rb"HTTP/1.1 (\d+)", responses) == [b"200", b"404", b"200"]
    writer.close()


async def test_an_idle_connection_ends(filled: Web, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "IDLE_S", 0.1)
    reader, writer = await connect(filled)

    writer.write(PLAIN["a row"])
    async with asyncio.timeout(20):
        assert (await reader.read()).startswith(b"HTTP/1.1 200 OK")
    writer.close()


async def test_a_client_that_reads_no_responses_gets_no_more(node_config: Config) -> None:
    """Each response waits until the previous one is in flight, so the node holds only one or two."""
    limits = replace(node_config.limits, value_bytes_max=1 << 20)
    async with serving(replace(node_config, limits=limits)) as web:
        await web.request("PUT", "/kv/t/k", "x" * 1_000_000)
        _, writer = await connect(web)
        while (server_end := server_end_of(web, writer)) is None:
            await asyncio.sleep(0.001)

        # Request the 1 MB row 50 times. Each other request lets the server run in between.
        transport = server_end.transport
        peak_buffered_bytes = 0
        for _ in range(50):
            writer.write(PLAIN["a row"])
            await web.request("GET", "/health/live")
            peak_buffered_bytes = max(peak_buffered_bytes, transport.get_write_buffer_size())
        assert 0 < peak_buffered_bytes < 3_000_000

        # Wait until the server has noticed the disconnect.
        writer.transport.abort()
        while server_end.transport is not None:
            await web.request("GET", "/health/live")


async def test_a_slow_download_keeps_one_copy_of_its_response(node_config: Config) -> None:
    """Bug: the response stayed in memory beside the transport's copy."""
    limits = replace(node_config.limits, value_bytes_max=1 << 20)
    async with serving(replace(node_config, limits=limits)) as web:
        for number in range(8):
            await web.request("PUT", f"/kv/t/{number}", "x" * 1_000_000)
        page_bytes = 8_000_000
        await web.request("GET", "/kv/t")  # fills the caches

        _, writer = await connect(web)
        while (server_end := server_end_of(web, writer)) is None:
            await asyncio.sleep(0.001)
        # Otherwise the kernel could take the whole response.
        server_end.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)

        # Measure the memory while the response waits in the server's send buffer.
        tracemalloc.start()
        try:
            writer.write(request("GET /kv/t"))
            while not server_end.transport.get_write_buffer_size():
                await asyncio.sleep(0.001)
            kept_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            writer.transport.abort()

        assert kept_bytes < 1.5 * page_bytes


async def test_a_request_in_progress_completes_before_shutdown(
    node_config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_run = Applier._run
    async with serving(node_config) as web:
        assert web.node.replica is not None
        assert web.server is not None
        await web.request("PUT", "/kv/t/before", 0)  # the node has applied its own first entry

        # Stall the applying of entries, so that a put stays unanswered.
        reader, writer = await connect(web)
        monkeypatch.setattr(Applier, "_run", lambda self: None)
        writer.write(PLAIN["a put"])
        while not web.node.replica.proposer._unanswered_bytes:
            await asyncio.sleep(0.001)

        # Begin the shutdown, and then let the put complete.
        closing = asyncio.create_task(web.server.close())
        await asyncio.sleep(0)
        monkeypatch.setattr(Applier, "_run", real_run)
        web.node.replica.applier.wake()

        assert (await reader.read()).startswith(b"HTTP/1.1 200 OK")
        await closing
        writer.close()
