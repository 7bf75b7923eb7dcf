"""Helpers for tests that boot simulated hosts (world.py), for example with `restore_if_missing`."""

import asyncio

from neumann.node.lifecycle import readiness

PEERS = {f"n{n}": f"n{n}:7878" for n in (1, 2, 3)}


async def until(condition, limit_s=120):
    """Wait until `condition()` is true. Raises TimeoutError after `limit_s` of virtual time."""
    async with asyncio.timeout(limit_s):
        while not condition():
            await asyncio.sleep(0.02)


def is_ready(host):
    """Return whether the host runs a node that passes its readiness check."""
    return host.node is not None and readiness.problem(host.node.host, is_embedded=False) is None


async def boot(hosts):
    """Boot the hosts one after the other."""
    for host in hosts:
        await host.boot()
