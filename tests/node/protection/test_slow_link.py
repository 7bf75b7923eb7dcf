"""A simulated node behind a link of 1 Mbit/s repeats no transfer that is only slow."""

import asyncio

import pytest

from tests.campaigns.protection.scenario import simulate
from tests.node.protection.simulated import BOTH, simulated
from tests.support.relay import MBIT

SIZE = 1_000_000


@BOTH
@simulated
async def test_the_log_is_sent_at_most_twice(it, kind):
    await it.start(kind, backup_every=0)
    link = it.world.link
    link.bytes_per_s["up"] = MBIT
    for _ in range(3):
        await it.world.write_large(SIZE)
    await it.world.write()
    await asyncio.sleep(6 * SIZE / MBIT + 5)
    assert it.is_uploaded() and (await it.ask()).verdict == "SAFE"
    assert 3 * SIZE < link.carried_bytes["up"] < 6.1 * SIZE


@simulated
async def test_a_restarted_node_downloads_its_last_part_once(it):
    storage = await it.start(backup_every=0)
    link, [host] = it.world.link, it.world.hosts
    storage.fail("put", "*.wal", times=1000)  # A segment would replace the part.
    await it.world.write_large(SIZE)
    await asyncio.sleep(2)
    host.crash(loses_power=False)
    for key in it.keys(".part")[::-1]:
        if len(storage.objects[key]) > SIZE:
            break
        del storage.objects[key]
    link.bytes_per_s["down"] = MBIT
    await host.boot()
    await asyncio.sleep(SIZE / MBIT + 5)
    assert SIZE < link.carried_bytes["down"] < 1.1 * SIZE


@pytest.mark.integration
def test_the_campaign_finds_a_node_that_expects_a_faster_link(monkeypatch):
    assert simulate(0, faults=["bulk"], with_bandwidth=True).counts["slow links"]
    monkeypatch.setattr("neumann.node.protection.hedging._SLOWEST_BYTES_PER_S", 8 * MBIT)
    with pytest.raises(AssertionError, match="taken for a hung one"):
        simulate(0, faults=["bulk"], with_bandwidth=True)
