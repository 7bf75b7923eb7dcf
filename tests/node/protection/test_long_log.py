"""The regular work of a protected node does not grow with the number of its segments."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from contextlib import contextmanager

import pytest

from neumann.node.status.gauges import replica_gauges
from tests.node.protection.simulated import simulated

pytestmark = pytest.mark.integration

SEGMENTS = 200
COUNTED = ("neumann.storage.wal.", "neumann.format.names", "tests.sim.disk:SimDisk.stat")


@contextmanager
def counting_calls():
    """Counts the calls of each function through which other code visits a segment, its name or its file."""
    calls = Counter()

    def count(frame, event, _):
        if event == "call":
            name = f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"
            if name.startswith(COUNTED):
                calls[name] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)


async def calls_after(it, segments):
    """Add segments and a backup. Return the calls of a scrub, and of a minute with a write and a seal."""
    host = it.world.leader()
    replica = host.node.replica
    await it.segments(segments)
    await host.process.call(host.node.admin.run("backup_now"))
    await asyncio.sleep(120)
    with counting_calls() as scrub:
        replica.scrub.request()
        while replica.scrub.progress.running:
            await asyncio.sleep(0.1)
    assert replica.scrub.describe()["scope"]["log"]["files"] >= segments
    with counting_calls() as minute:
        await it.segments(1)
        gauges = replica_gauges(replica)
        await asyncio.sleep(60)
    assert gauges["wal_segments"] > segments
    return scrub, minute


@simulated
async def test_only_the_scrub_visits_every_segment(it):
    await it.start()
    _, young_minute = await calls_after(it, 20)
    scrub, minute = await calls_after(it, SEGMENTS)
    grown = {name for name, count in minute.items() if count >= 1.5 * young_minute[name] + SEGMENTS / 2}
    assert grown == set()
    assert max(scrub.values()) < 100 * SEGMENTS, scrub.most_common(3)
