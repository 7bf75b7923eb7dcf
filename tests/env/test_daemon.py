"""The settings of a node's own process. Each test runs in a process of its own."""

from __future__ import annotations

import subprocess
import sys

_OLD_CYCLES = """
import asyncio, gc, weakref
from neumann.env import daemon

class Connection:
    pass

async def main():
    daemon._COLLECTION_INTERVAL_S_MIN, daemon._COLLECTION_SHARE_MAX = 0.01, 1
    daemon.tune_collector()
    for _ in range(2):
        connection = Connection()
        connection.itself = connection
        gc.collect()  # moves it to the oldest generation
        released = weakref.ref(connection)
        del connection
        while released() is not None:
            await asyncio.sleep(0.01)

asyncio.run(asyncio.wait_for(main(), 30))
"""


def test_reference_cycles_are_collected_without_new_allocations() -> None:
    """Bug: a long-lived connection that closed kept its buffers, because no threshold was ever reached."""
    subprocess.run([sys.executable, "-c", _OLD_CYCLES], check=True)
