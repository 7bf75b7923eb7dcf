"""Makes a cluster forget its sessions, by opening as many as it keeps."""

import asyncio

import neumann
from neumann.format import command
from neumann.format.limits import SESSIONS_MAX


async def evict_sessions(node):
    """Open SESSIONS_MAX sessions on the node at this address, which evicts all earlier ones."""
    async with neumann.connect(node, timeout_s=60) as other:
        await asyncio.gather(
            *(other.transport.request("write", (command.encode_open(),)) for _ in range(SESSIONS_MAX))
        )
