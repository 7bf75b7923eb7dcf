"""What one turn of the event loop writes to a connection leaves in two pieces, in order."""

from __future__ import annotations

import asyncio
from typing import Any

import uvloop

from neumann.env.coalescing import CoalescingWriter


class Counting:
    """A real transport that counts its writes."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.writes = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.transport, name)

    def write(self, data: bytes) -> None:
        self.writes += 1
        self.transport.write(data)


def test_the_writes_of_a_turn_leave_in_two_pieces(monkeypatch) -> None:
    turns = [1.0]
    monkeypatch.setattr("neumann.env.coalescing.monotonic", lambda: sum(turns))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_write_in_turns(turns))


async def _write_in_turns(turns) -> None:
    async def next_turn():
        turns.append(0.0005)  # a round trip
        await asyncio.sleep(0)

    come: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        come.set_result(await reader.read())
        writer.close()

    async with await asyncio.start_server(read, "127.0.0.1", 0) as server:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        counting = Counting(writer.transport)
        together = CoalescingWriter(counting)
        for turn in (b"a", b"b"):
            for number in range(50):
                together.write(turn + b"%d" % number)
            await next_turn()
        together.write(b"last")
        await next_turn()
        together.write(b"first of a turn that the end cuts off")
        together.write(b"never")
        writer.close()
        sent = b"".join(turn + b"%d" % number for turn in (b"a", b"b") for number in range(50))
        assert await come == sent + b"lastfirst of a turn that the end cuts off"
        assert counting.writes == 6
