"""The leader compares the parts in the repository with what it has appended to them.

A *part* is an uploaded piece of the log segment that is still open. The sealed segment (`.wal`) replaces it
later. A *probe* is the periodic inspection of the repository by the leader. A status request also causes one,
unless the last is very recent. If a part has an unexpected size, the leader replaces it by sealing the
segment early.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
"""

import asyncio

import pytest

from tests.node.protection.simulated import simulated
from tests.support.memory_backend import FILE_SYSTEM

pytestmark = pytest.mark.integration


@simulated
async def test_a_part_that_grows_during_a_probe_is_kept(cluster):
    await cluster.start(FILE_SYSTEM)
    segments = cluster.keys(".wal")

    cluster.world.link.latency_s = 1.0  # The append then often overtakes the probe's listing.
    for _ in range(20):
        await asyncio.gather(cluster.request_status(), cluster.world.write())
        await asyncio.sleep(3)

    # No segment was sealed early.
    assert cluster.keys(".wal") == segments
