"""Puts a simulated leader into the state in which its own removal is proposed, but never committed."""

import asyncio

import pytest

from neumann.format.message import Append
from tests.sim.machine import Machine


async def begin_own_removal(removed: Machine) -> None:
    """Let this leader propose its own removal, and withhold the entry from the other voters.

    Its heartbeats still reach them, so it keeps leading.
    """
    process, node = removed.running
    send = node.replica.peers.send

    def send_no_entries(node_id, message):
        if not isinstance(message, Append) or message.last_index == message.prev_index:
            send(node_id, message)

    node.replica.peers.send = send_no_entries

    with pytest.raises(TimeoutError):
        await process.call(asyncio.wait_for(node.member_remove(removed.name), 1.0))
    assert node.replica.leads
