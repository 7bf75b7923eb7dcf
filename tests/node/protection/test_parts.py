"""The probe compares the parts in the repository with what the leader has appended to them."""

import asyncio

import pytest

from tests.node.protection.simulated import simulated
from tests.support.memory_backend import FILE_SYSTEM

pytestmark = pytest.mark.integration


@simulated
async def test_a_part_that_grows_during_a_probe_is_kept(it):
    await it.start(FILE_SYSTEM)
    segments = it.keys(".wal")
    it.world.link.latency_s = 1.0  # The append then often overtakes the probe's listing.
    for _ in range(20):
        await asyncio.gather(it.ask(), it.world.write())
        await asyncio.sleep(3)
    assert it.keys(".wal") == segments
