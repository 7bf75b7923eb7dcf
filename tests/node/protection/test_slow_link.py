"""A simulated node behind a link of 1 Mbit/s repeats no transfer that is only slow."""

import asyncio
from dataclasses import replace

import pytest

from neumann.node.replica.log_time import LogTime
from tests.campaigns.protection.scenario import simulate
from tests.node.protection.simulated import BOTH, simulated, step
from tests.sim.interfaces import SimClock
from tests.sim.net import Weather
from tests.support.memory_backend import OBJECT_STORE
from tests.support.polling import until
from tests.support.relay import MBIT

SIZE = 1_000_000


@pytest.mark.integration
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
    assert it.is_uploaded()
    assert (await it.ask()).verdict == "SAFE"
    assert 3 * SIZE < link.carried_bytes["up"] < 6.1 * SIZE


def new_host(it, kind=OBJECT_STORE, **settings):
    """A node that has never run, and whose segments can hold a whole import."""
    [host] = it.create_hosts(kind, **settings)
    it.world.link.bytes_per_s.update(up=MBIT, down=MBIT)
    wal = replace(host.config.wal, segment_bytes_max=16 * SIZE, archive_timeout=10.0)
    host.config = replace(host.config, wal=wal)
    return host


async def boot(host):
    await host.boot()
    await until(host.world.leader)
    await host.world.write()


@pytest.mark.integration
@BOTH
@pytest.mark.parametrize("is_new", [True, False], ids=["new", "restarted"])
@pytest.mark.parametrize("pause_s", [0.02, 0.1, 0.2])
@simulated
async def test_an_import_just_after_a_start_is_protected_by_its_first_upload(it, kind, is_new, pause_s):
    host = new_host(it, kind)
    await boot(host)
    if not is_new:
        await asyncio.sleep(30)
        await host.stop()
        await boot(host)
    await asyncio.sleep(pause_s)
    started_s = it.world.loop.time()
    for _ in range(4):
        await it.world.write_large(SIZE)
    await it.world.write()
    reply = await step(host)
    while reply["problem"]:
        reply = await step(host, reply["index"])
    assert it.world.loop.time() - started_s < 1.25 * 4 * SIZE / MBIT
    assert it.is_uploaded()
    await asyncio.sleep(20 * SIZE / MBIT)
    assert (await it.ask()).protection.last_verification is not None


@pytest.mark.integration
@simulated
async def test_a_link_that_is_always_busy_delays_the_first_backup_only_until_it_is_overdue(it):
    await boot(new_host(it, backup_every=30.0))
    for _ in range(20):
        await it.world.write_large(SIZE // 2)
        await asyncio.sleep(SIZE / 3 / MBIT)
    assert it.keys("manifest")


@pytest.mark.integration
@simulated
async def test_a_backlog_does_not_hide_a_first_backup_that_fails(it):
    host = new_host(it)
    it.world.storage.fail("put", "snapshots/*", times=10_000)
    await boot(host)
    await asyncio.sleep(30)
    for _ in range(20):
        await it.world.write_large(SIZE // 3)
        for _ in range(3):
            assert "backup" in await it.steps()
            await asyncio.sleep(1)


@pytest.mark.integration
@simulated
async def test_restarts_during_an_outage_leave_one_segment_to_upload(it):
    storage = await it.start()
    [host] = it.world.hosts
    storage.fail("put", "*", times=10_000)
    for _ in range(4):
        host.crash(loses_power=False)
        await boot(host)
        await asyncio.sleep(2)
    assert host.node.replica.archiving.archiver.lag().segments <= 1


@simulated
async def test_a_restart_on_a_full_disk_keeps_its_leader_during_an_outage(it):
    storage = await it.start()
    [host] = it.world.hosts
    storage.fail("list", "*", times=10_000)
    host.config = replace(host.config, store=replace(host.config.store, disk_free_bytes_min=SIZE))
    host.crash(loses_power=False)
    host.disk.capacity_bytes = SIZE
    # The open segment has space left, but a new one does not fit.
    host.disk.has_no_room = lambda change: ".wal" in change.path and not host.disk.exists(change.path)
    for _ in range(2):
        await host.boot()
        await asyncio.sleep(5)
        assert it.world.leader() is host
        await host.stop()


@pytest.mark.integration
@simulated
async def test_a_new_leader_does_not_seal_before_a_distant_voter_can_outvote_a_wrong_clock(it, monkeypatch):
    await it.start(nodes=3)
    wrong, successor, _ = it.world.hosts
    weather = it.world.network.local_weather
    weather["n2", "n3"] = weather["n3", "n2"] = Weather(0.015, 0.015)
    await wrong.stop()
    wrong.clock = SimClock(it.world.loop)
    wrong.clock.skew_ns = 60 * 10**9
    await wrong.boot()
    await asyncio.sleep(5)
    await it.call("leader_transfer", wrong.name)
    await successor.stop()  # It forgets the clocks of its peers.
    await successor.boot()
    await asyncio.sleep(5)
    it.world.link.is_black = True  # Attaching would cause a seal too.
    clocks, annotate = [], LogTime.annotate

    def count_clocks(log_time, marker):
        clocks.append((annotated := annotate(log_time, marker)).clocks)
        return annotated

    monkeypatch.setattr(LogTime, "annotate", count_clocks)
    await it.call("leader_transfer", successor.name)
    await asyncio.sleep(1)
    it.world.link.is_black = False
    await it.until_safe()
    assert set(clocks) == {3}


async def seal_during_an_upload(it):
    """The timer seals the segment while its rows are on their way. Returns the node and their last index."""
    await it.start(backup_every=0)
    [host] = it.world.hosts
    await host.stop()
    host.config = replace(host.config, wal=replace(host.config.wal, segment_bytes_max=16 * SIZE))
    await host.boot()
    await asyncio.sleep(10)
    it.world.link.bytes_per_s["up"] = MBIT
    for _ in range(3):
        await it.world.write_large(SIZE)
    index = host.node.replica.raft.commit_index
    await asyncio.sleep(2)
    host.config = replace(host.config, wal=replace(host.config.wal, archive_timeout=1.0))
    host.process.run(host.node.take_config, host.config)
    await asyncio.sleep(2)
    assert host.node.replica.wal.sealed_through > index
    return host, index


@pytest.mark.integration
@simulated
async def test_a_segment_does_not_slow_down_the_first_upload_of_its_rows(it):
    host, index = await seal_during_an_upload(it)
    await asyncio.sleep(3 * SIZE / MBIT)
    assert host.node.host.protector.uploaded_index(host.node.replica) >= index
    await asyncio.sleep(3 * SIZE / MBIT)
    assert host.node.replica.state.archiving.through > index


@pytest.mark.integration
@simulated
async def test_a_segment_does_not_wait_for_the_stream_to_a_former_repository(it):
    host, index = await seal_during_an_upload(it)
    backup = replace(host.config.backup, protect=it.spare, repo=it.spare)
    host.process.run(host.node.take_config, replace(host.config, backup=backup))
    await asyncio.sleep(12 * SIZE / MBIT)
    assert host.node.replica.state.archiving.through > index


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


@pytest.mark.release("planted")
def test_the_campaign_finds_a_node_that_expects_a_faster_link(monkeypatch):
    assert simulate(0, faults=["bulk"], with_bandwidth=True).counts["slow links"]
    monkeypatch.setattr("neumann.node.protection.hedging._SLOWEST_BYTES_PER_S", 8 * MBIT)
    with pytest.raises(AssertionError, match="taken for a hung one"):
        simulate(0, faults=["bulk"], with_bandwidth=True)
