"""Many clients, slow clients and silent ones do not keep a node from serving the others.

`serving` runs a real node in this process, and yields an HTTP client of it (see conftest.py). The misbehaving
clients are raw sockets from the fixture `connect`.
"""

import asyncio
import contextlib
import json
import re
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any

import aiohttp
import pytest

from neumann.config import Config, LimitsConfig
from neumann.node.named_writes import NamedWrites
from neumann.server import connections, request, rpc
from tests.server.conftest import serving

_Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Connect = Callable[[str, bytes], Awaitable[_Stream]]

MIB = 1 << 20
# The server replies "100 Continue" to this head, and then waits for a body of three bytes.
PUT_WITHOUT_ITS_BODY = b"PUT /kv/t/k HTTP/1.1\r\nHost: n\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n"


def with_three_connections(config: Config) -> Config:
    return replace(config, limits=replace(config.limits, connections_max=3))


@pytest.fixture
async def connect() -> AsyncIterator[Connect]:
    """A function that connects to an address and sends some bytes. Its connections close after the test."""
    writers: list[asyncio.StreamWriter] = []

    async def connect(address: str, sent: bytes) -> _Stream:
        host, _, port = address.removeprefix("http://").rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writers.append(writer)
        writer.write(sent)
        return reader, writer

    yield connect
    for writer in writers:
        writer.close()


async def test_silent_connections_end_for_new_ones(node_config: Config, connect: Connect) -> None:
    """Bug: 1,000 idle connections took every descriptor of the node, and it ended at its next file."""
    async with serving(with_three_connections(node_config)) as client, aiohttp.ClientSession() as newcomer:
        silent = [await connect(client.url, b"GET /health HTTP") for _ in range(10)]

        assert (await client.request("GET", "/health")).status == 200
        async with newcomer.get(f"{client.url}/health") as response:
            assert response.status == 200

        # The server has closed the oldest silent connections to make room.
        async with asyncio.timeout(10):
            for reader, _ in silent[:8]:
                assert await reader.read() == b""


async def test_a_connection_with_a_request_stays(node_config: Config, connect: Connect) -> None:
    async with serving(with_three_connections(node_config)) as client:
        slow = []
        async with asyncio.timeout(10):
            # Three unfinished requests take all connections.
            for _ in range(3):
                reader, writer = await connect(client.url, PUT_WITHOUT_ITS_BODY)
                assert b" 100 " in await reader.readline()
                slow.append((reader, writer))

            # A fourth client is refused.
            reader, _ = await connect(client.url, b"")
            refused = await reader.read()
            assert b" 503 " in refused
            assert b'"code": "unavailable"' in refused
            assert b"Retry-After: 1" in refused

            # The three requests still complete.
            for reader, writer in slow:
                writer.write(b"123")
                assert await reader.readline() == b"\r\n"
                assert b" 200 " in await reader.readline()


@pytest.mark.integration
@pytest.mark.usefixtures("clock_without_stalls")
async def test_headers_and_bodies_have_a_time_limit(
    node_config: Config, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "IDLE_S", 0.1)
    monkeypatch.setattr(request, "BODY_S", 0.1)
    async with serving(node_config) as client, asyncio.timeout(20):
        # The headers never end, so the server closes the connection.
        reader, _ = await connect(client.url, b"GET /health HTTP/1.1\r\nHost")
        assert await reader.read() == b""

        # Only one of three bytes of the body arrives, so the server reports an error.
        reader, _ = await connect(
            client.url, b"PUT /kv/t/k HTTP/1.1\r\nHost: n\r\nContent-Length: 3\r\n\r\n1"
        )
        assert b"the body did not arrive within" in await reader.readuntil(b"done")


async def test_large_bodies_share_one_budget(
    node_config: Config, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: each body had a limit, but a hundred slow uploads took twice the memory of the node."""
    size = 2 * request.SMALL_BODY_BYTES_MAX
    monkeypatch.setattr(request, "BODIES_BYTES_MAX", size)
    head = b"PUT /kv/t/k HTTP/1.1\r\nHost: n\r\nContent-Length: %d\r\n\r\n" % size
    whole = head + b"1".rjust(size)

    async def status_line(sent: bytes) -> bytes:
        reader, _ = await connect(client.url, sent)
        return await reader.readline()

    async def stall_an_upload() -> _Stream:
        """Send all but the last byte of a body, and wait until the node counts it."""
        while True:
            reader, writer = await connect(client.url, whole[:-1])
            await client.request("GET", "/health")
            if b" 429 " in await status_line(whole):
                return reader, writer
            writer.close()  # The other upload has overtaken it.

    async with serving(node_config) as client, asyncio.timeout(60):
        # A body that is only announced takes nothing.
        await connect(client.url, head)
        assert b" 200 " in await status_line(whole)

        # One that has arrived takes the whole budget, but small requests still pass.
        reader, writer = await stall_an_upload()
        assert b" 200 " in await status_line(PUT_WITHOUT_ITS_BODY.replace(b"Expect", b"X") + b"123")
        assert (await client.request("GET", "/health")).status == 200

        # The budget is free again when the upload ends, and also when its client leaves.
        writer.write(whole[-1:])
        assert b" 200 " in await reader.readline()
        _, writer = await stall_an_upload()
        writer.close()
        while b" 200 " not in await status_line(whole):
            await asyncio.sleep(0.01)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("target", "template"),
    [(b"POST /kv", b'{"ops":[{"put":{"table":"t","key":"k","value":%s}}]}'), (b"PUT /kv/t/k", b"%s")],
    ids=["batch", "row"],
)
async def test_a_waiting_write_does_not_keep_its_parsed_body(
    node_config: Config, connect: Connect, monkeypatch: pytest.MonkeyPatch, target: bytes, template: bytes
) -> None:
    """Bug: sixteen batches of nested rows fit the budget, but took 700 MiB as Python objects."""
    body = template % json.dumps([{"n": [number]} for number in range(3000)], separators=(",", ":")).encode()
    sent = b"%s HTTP/1.1\r\nHost: n\r\nContent-Length: %d\r\n\r\n%s" % (target, len(body), body)
    held_bytes = []
    write = NamedWrites.write

    async def measure_and_write(*arguments: Any) -> Any:
        held_bytes.append(tracemalloc.get_traced_memory()[0])
        return await write(*arguments)

    async with serving(replace(node_config, limits=LimitsConfig())) as client:
        monkeypatch.setattr(NamedWrites, "write", measure_and_write)
        tracemalloc.start()
        try:
            reader, _ = await connect(client.url, sent)
            assert b" 200 " in await reader.readline()
        finally:
            tracemalloc.stop()

    # Parsed, this body takes 20 times its size.
    assert max(held_bytes) < 8 * len(body)


async def test_a_client_that_leaves_during_its_body_is_not_a_server_error(
    node_config: Config, connect: Connect
) -> None:
    """Bug: it was logged with a traceback, and counted as status 500."""
    async with serving(node_config) as client, asyncio.timeout(20):
        reader, writer = await connect(client.url, PUT_WITHOUT_ITS_BODY)
        await reader.readuntil(b"Continue")
        await client.request("GET", "/health")  # by now the node waits for the body
        writer.close()

        # Wait until the metrics have counted the request.
        codes: list[str] = []
        while not codes:
            metrics = (await client.request("GET", "/metrics")).body
            codes = re.findall(r'code="(\d+)",route="/kv/', str(metrics))
        assert codes == ["400"]


async def test_a_silent_rpc_connection_ends(
    node_config: Config, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc, "_SILENT_S", 0.1)
    async with serving(node_config) as client:
        server = await rpc.serve(client.node, node_config.node.listen)
        reader, _ = await connect(node_config.node.listen, b"\x94")  # the first byte of a request
        async with asyncio.timeout(10):
            assert await reader.read() == b""
        await server.close()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("length", "is_read"),
    [
        pytest.param(32 * MIB, True, id="32 MiB is drained"),
        pytest.param(1024 * MIB, False, id="1 GiB is not"),
    ],
)
async def test_the_rest_of_a_huge_body_is_not_read(
    node_config: Config, connect: Connect, length: int, is_read: bool
) -> None:
    """Bug: a refused body of 1 GB was read to its end, and each other client waited ten times as long."""
    async with serving(node_config) as client, asyncio.timeout(30):
        # The first 17 MiB exceed the limit of a body.
        head = f"PUT /kv/t/k HTTP/1.1\r\nHost: n\r\nContent-Length: {length}\r\n\r\n"
        reader, writer = await connect(client.url, head.encode() + bytes(17 * MIB))
        assert b" 413 " in await reader.readline()

        # Send more. It leaves the client's buffer only if the server still reads.
        writer.write(bytes(min(length, 80 * MIB) - (17 * MIB)))
        with contextlib.suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(None if is_read else 0.2):
                await writer.drain()
        assert (writer.transport.get_write_buffer_size() < MIB) == is_read
        writer.transport.abort()
