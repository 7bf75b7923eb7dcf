"""The listener, which accepts connections and detects from their first byte whether they use TLS.

Until then a connection holds one of a limited number of handshake slots. These tests use real sockets, but no
node.
"""

import asyncio
import gc
import select
import socket
from contextlib import ExitStack, closing, suppress

import pytest
import uvloop

from neumann.cli.certificates import create_certificates
from neumann.config import SecurityConfig
from neumann.env.tls import Certificates, Tls, client_context, tls_of
from neumann.server import listener as listen

pytestmark = pytest.mark.integration

CONNECTIONS_MAX = 400
HANDSHAKE_SLOTS = CONNECTIONS_MAX // 8  # as the listener derives them


async def test_each_silent_connection_beyond_the_bound_ends_another(free_ports):
    """Bug: all that came at once ended the same one, so they could take every descriptor of the node."""
    surplus = 100
    [port] = free_ports(1)
    tls = Tls()
    tls.use(Certificates(mode="accept"))
    with closing(listen.Listener(asyncio.Protocol, tls, CONNECTIONS_MAX)) as listener, ExitStack() as stack:
        await listener.open(f"127.0.0.1:{port}")

        # A silent connection becomes readable only when the listener closes it.
        ended = select.poll()
        for number in range(HANDSHAKE_SLOTS + surplus):
            silent = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            ended.register(silent, select.POLLIN)
            if number % 50 == 0:
                await asyncio.sleep(0.01)

        # Exactly the surplus is closed, well before the handshakes time out.
        async with asyncio.timeout(listen._HANDSHAKE_TIMEOUT_S / 2):
            while len(ended.poll(0)) != surplus:
                await asyncio.sleep(0.01)


class Closer(asyncio.Protocol):
    """A protocol that closes its connection at the first request. It is in `connected` while it is open."""

    def __init__(self, connected):
        self.connected = connected

    def connection_made(self, transport):
        self.transport = transport
        self.connected.add(self)

    def connection_lost(self, error):
        self.connected.discard(self)

    def data_received(self, data):
        self.transport.close()


async def visit(port, context):
    """Send a request, and wait until the connection ends."""
    with suppress(OSError):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        with closing(writer):
            writer.write(b"?")
            await reader.read()
        await writer.wait_closed()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("kind", ["plain", "tls", "failed handshake"])
def test_closing_at_any_step_of_a_new_connection_leaks_nothing(tmp_path, free_ports, run, kind):
    """Bugs: a socket whose task had not started stayed open, and one that a transport owned was closed."""
    create_certificates(str(tmp_path), ["n1=127.0.0.1"])
    tls = tls_of(SecurityConfig("accept", *(f"{tmp_path}/{name}" for name in ("n1.pem", "n1.key", "ca.pem"))))
    context = {"plain": None, "tls": tls.now.client, "failed handshake": client_context("")}[kind]
    errors = []

    async def close_after(steps):
        """Close the listener this many turns of the event loop after a client starts.

        Return whether the client was done by then.
        """
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append((steps, error)))
        [port] = free_ports(1)
        connected = set()
        with closing(listen.Listener(lambda: Closer(connected), tls, CONNECTIONS_MAX)) as listener:
            await listener.open(f"127.0.0.1:{port}")
            client = asyncio.create_task(visit(port, context))
            for _ in range(steps):
                await asyncio.sleep(0)
            was_served = client.done()

        async with asyncio.timeout(20):
            await client
            # A TLS connection needs a round trip to close. uvloop may not report the end of a plain one.
            while context and connected:
                await asyncio.sleep(0.001)
        for _ in range(10):  # transports close their sockets in later callbacks
            await asyncio.sleep(0)
        return was_served

    # Close one turn later each time, until the whole visit fits before it.
    steps = 0
    while not run(close_after(steps)):
        steps += 1

    gc.collect()  # an unclosed socket or transport warns, which fails the test
    assert steps > 3
    assert not errors
