"""The regular work of a protected node does not grow with the number of its log segments.

Work is measured as Python calls. Only the *scrub*, the node's background check of its files, may visit every
segment.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`segments(n)` writes and archives n log segments.
"""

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
    """Count the calls of each function through which other code visits a segment, its name or its file."""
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


async def calls_after(cluster, segments):
    """Add segments and a backup. Return the calls of a scrub, and of a minute with a write and a seal."""
    host = cluster.world.leader()
    replica = host.node.replica
    await cluster.segments(segments)
    await host.process.call(host.node.admin.run("backup_now"))
    await asyncio.sleep(120)

    with counting_calls() as scrub_calls:
        replica.scrub.request()
        while replica.scrub.progress.running:
            await asyncio.sleep(0.1)
    assert replica.scrub.describe()["scope"]["log"]["files"] >= segments

    with counting_calls() as minute_calls:
        await cluster.segments(1)
        gauges = replica_gauges(replica)
        await asyncio.sleep(60)
    assert gauges["wal_segments"] > segments

    return scrub_calls, minute_calls


@pytest.mark.release
@simulated
async def test_only_the_scrub_visits_every_segment(cluster):
    await cluster.start()
    _, minute_with_short_log = await calls_after(cluster, 20)
    scrub_calls, minute_with_long_log = await calls_after(cluster, SEGMENTS)

    # A function that visited each segment would have about SEGMENTS more calls.
    grown = {
        name
        for name, count in minute_with_long_log.items()
        if count >= 1.5 * minute_with_short_log[name] + SEGMENTS / 2
    }
    assert grown == set()
    assert max(scrub_calls.values()) < 100 * SEGMENTS, scrub_calls.most_common(3)
