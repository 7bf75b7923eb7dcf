"""A port bounds the connections that have not said yet whether they speak TLS."""

import asyncio
import select
import socket
from contextlib import ExitStack, closing

from neumann.env.tls import Certificates, Tls
from neumann.server import listener as listen


async def test_each_silent_connection_beyond_the_bound_ends_another(free_ports):
    """Bug: all that came at once ended the same one, so they could take every descriptor of the node."""
    tls, [port] = Tls(), free_ports(1)
    tls.use(Certificates(mode="accept"))
    with closing(listen.Listener(asyncio.Protocol, tls, 400)) as listener, ExitStack() as stack:
        await listener.open(f"127.0.0.1:{port}")
        ended = select.poll()
        for number in range(400 // 8 + 100):
            ended.register(stack.enter_context(socket.create_connection(("127.0.0.1", port))), select.POLLIN)
            if number % 50 == 0:
                await asyncio.sleep(0.01)
        async with asyncio.timeout(listen._ENTERING_S / 2):
            while len(ended.poll(0)) != 100:
                await asyncio.sleep(0.01)
