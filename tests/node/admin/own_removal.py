"""A leader whose own removal is never committed."""

import asyncio

import pytest

from neumann.format.message import Append
from tests.sim.machine import Machine


async def begin_own_removal(removed: Machine) -> None:
    """Only heartbeats reach the remaining voters, so the removed node keeps leading."""
    process, node = removed.running
    send = node.replica.peers.send

    def send_no_entries(node_id, message):
        if not isinstance(message, Append) or message.last_index == message.prev_index:
            send(node_id, message)

    node.replica.peers.send = send_no_entries
    with pytest.raises(TimeoutError):
        await process.call(asyncio.wait_for(node.member_remove(removed.name), 1.0))
    assert node.replica.leads
