"""The real network between peers, on loopback."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest
import uvloop

from neumann.env import net as net_module
from neumann.env.net import RealNet
from neumann.errors import OutcomeUnknown, Unavailable
from neumann.format import rpc
from tests.support.ports import free_ports


class Server(asyncio.Protocol):
    """Answers `echo` with its params, and nothing else."""

    def __init__(self, connections: list[Server]) -> None:
        self.heard: list[object] = []
        self._unpacker = rpc.new_unpacker()
        connections.append(self)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for message in self._unpacker:
            self.heard.append(message)
            if message[0] == rpc.REQUEST and message[2] == "echo":
                self.transport.write(rpc.pack((rpc.RESPONSE, message[1], None, message[3])))


@asynccontextmanager
async def server(port: int = 0) -> AsyncIterator[tuple[str, list[Server]]]:
    """(address, connections so far)."""
    connections: list[Server] = []
    listening = await asyncio.get_running_loop().create_server(lambda: Server(connections), "127.0.0.1", port)
    try:
        yield f"127.0.0.1:{listening.sockets[0].getsockname()[1]}", connections
    finally:
        listening.close()
        for one in connections:
            one.transport.abort()


@pytest.fixture
async def net() -> AsyncIterator[RealNet]:
    real = RealNet()
    yield real
    await real.close()


async def test_a_call_gets_a_response(net: RealNet) -> None:
    async with server() as (address, _):
        assert await net.call(address, "echo", [1, b"x"], 5.0) == (1, b"x")


async def test_a_separate_call_shares_its_connection_with_no_message(net: RealNet) -> None:
    async with server() as (address, connections), asyncio.timeout(30):
        await net.call(address, "echo", [], 30)
        call = asyncio.create_task(net.call_separately(address, "echo", [1], 30))
        while not call.done():
            net.send(address, b"a heartbeat")
            await asyncio.sleep(0)
        shared, separate = connections
        assert call.result() == (1,)
        assert len(separate.heard) == 1
        while not separate.transport.is_closing():
            await asyncio.sleep(0.01)
        assert not shared.transport.is_closing()


async def test_a_separate_call_does_not_repeat_the_lookup(net, monkeypatch):
    async def fail(*_, **__):
        raise socket.gaierror("the name server is down")

    async with server() as (address, _):
        await net.call(address, "echo", [], 30)
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fail)
        assert await net.call_separately(address, "echo", [1], 30) == (1,)


async def test_a_call_to_a_closed_port_was_not_done(net: RealNet) -> None:
    with pytest.raises(Unavailable):
        await net.call(f"127.0.0.1:{free_ports(1)[0]}", "echo", [], 5.0)


async def test_a_call_without_a_response_is_unknown(net: RealNet) -> None:
    async with server() as (address, connections):
        await net.call(address, "echo", [], 5.0)  # Connecting can take longer than the next timeout.
        with pytest.raises(OutcomeUnknown):
            await net.call(address, "silence", [], 0.05)
        heard = len(connections[0].heard)
        calling = asyncio.ensure_future(net.call(address, "silence", [], 5.0))
        async with asyncio.timeout(5):
            while len(connections[0].heard) == heard:
                await asyncio.sleep(0.001)
        connections[0].transport.abort()
        with pytest.raises(OutcomeUnknown):
            await calling


async def test_a_timeout_tells_a_busy_peer_from_a_silent_one(net: RealNet) -> None:
    async with server() as (address, _):
        calls = net.call(address, "silence", [], 1.0), net.call(address, "echo", [], 5.0)
        busy, _ = await asyncio.gather(*calls, return_exceptions=True)
        with pytest.raises(OutcomeUnknown) as silent:
            await net.call(address, "silence", [], 0.05)
        assert (busy.detail.get("cause"), silent.value.detail.get("cause")) == ("busy", None)


async def test_a_peer_that_comes_back_is_dialled_again(net: RealNet) -> None:
    (port,) = free_ports(1)
    for _ in range(2):
        async with server(port) as (address, _made):
            assert await net.call(address, "echo", [], 5.0) == ()
        await asyncio.sleep(0.05)


async def test_each_address_of_a_name_is_dialled(net: RealNet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the first address was tried. A peer whose name also has an IPv6 address, and which listens only on
    IPv4, was never reached, although every client reached it."""
    async with server() as (address, _):
        host, port = address.split(":")
        resolved = [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (at, int(port))) for at in ("127.0.0.2", host)
        ]

        async def look_up(*_: object, **__: object) -> list[object]:
            return list(resolved)

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
        assert await net.call(f"peer.example:{port}", "echo", [1], 5.0) == (1,)


async def test_a_connection_to_a_dead_machine_is_given_up(net: RealNet) -> None:
    """The kernel kept a connection into a partition, and tried again less and less often. When the network
    healed, the peer stayed unreachable for up to two more minutes."""
    async with server() as (address, _):
        await net.call(address, "echo", [], 5.0)
        dialled = net._links[address]._transport
        assert dialled is not None
        opened = dialled.get_extra_info("socket")
        assert 0 < opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) <= 10_000
        assert opened.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= 10


@pytest.mark.parametrize("turns", range(4))
def test_a_connection_that_comes_about_as_its_dialling_is_given_up(
    turns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that stood still while it connected saw the connection and its time limit at the same moment.
    uvloop then closed the connection without telling the protocol, and the next message to that peer stopped
    the node."""
    monkeypatch.setattr(net_module, "_DIAL_TIMEOUT_S", 0.05)

    async def dial_and_stand_still() -> None:
        async with server() as (address, connections):
            net = RealNet()
            net.send(address, b"lost")
            for _ in range(turns):
                await asyncio.sleep(0)
            time.sleep(0.1)
            await asyncio.sleep(0.05)
            deadline_s = time.monotonic() + 5
            while not any((rpc.NOTIFICATION, "raft", (b"arrives",)) in one.heard for one in connections):
                assert time.monotonic() < deadline_s
                net.send(address, b"arrives")
                await asyncio.sleep(0.01)
            await net.close()

    uvloop.run(dial_and_stand_still())


async def test_a_wrong_peer_is_dialled_again_and_its_calls_in_flight_end_first(net: RealNet) -> None:
    async with server() as (address, connections):
        await net.call(address, "echo", [], 30)
        in_flight = asyncio.create_task(net.call(address, "echo", [1], 30))
        await asyncio.sleep(0)
        net.drop_wrong_peer(address)
        net.send(address, b"not for this peer")
        assert await in_flight == (1,)
        assert await net.call(address, "echo", [2], 30) == (2,)
        old, new = connections
        assert (len(old.heard), len(new.heard)) == (2, 1)
        async with asyncio.timeout(30):
            while not old.transport.is_closing():
                await asyncio.sleep(0.01)


@pytest.mark.parametrize("is_complete", [True, False])
@pytest.mark.usefixtures("clock_without_stalls")
async def test_a_call_times_out_only_when_its_response_stops_arriving(
    net: RealNet, is_complete: bool
) -> None:
    async with server() as (address, connections):
        await net.call(address, "echo", [], 30)
        call = asyncio.create_task(net.call(address, "read", [], 0.5))
        response = rpc.pack((rpc.RESPONSE, 2, None, bytes(40)))
        for byte in response if is_complete else response[:10]:
            await asyncio.sleep(0.02)
            connections[0].transport.write(bytes([byte]))
        (result,) = await asyncio.gather(call, return_exceptions=True)
        assert result == bytes(40) if is_complete else isinstance(result, OutcomeUnknown)


@pytest.mark.parametrize("has_responded", [True, False])
async def test_only_a_peer_that_never_responded_is_dialled_again(net, monkeypatch, has_responded) -> None:
    monkeypatch.setattr(net_module, "MUTE_PEER_S", 0.0)
    async with server() as (address, connections):
        net.send(address, b"opens the connection")
        while not (connections and connections[0].heard):
            await asyncio.sleep(0.01)
        if has_responded:
            await net.call(address, "echo", [], 30)
        with pytest.raises(OutcomeUnknown):
            await net.call(address, "who", [], 0.01)
        await net.call(address, "echo", [], 30)
        assert len(connections) == (1 if has_responded else 2)
