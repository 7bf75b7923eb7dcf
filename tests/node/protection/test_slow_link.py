"""A node behind a slow link (1 Mbit/s) protects its writes soon, and repeats no transfer that is only slow.

The log is uploaded twice by design: first as *parts* while its segment is open, and then as the sealed
segment. The tests also cover when a leader seals a segment, and how that competes with the other uploads.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`is_uploaded()` tells whether a restore would have the last write. MBIT is in bytes per second, so a large
write takes SIZE / MBIT seconds on the link.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.node.replica.log_time import LogTime
from tests.campaigns.protection.scenario import simulate
from tests.node.protection.simulated import for_bucket_and_directory, poll_protected, simulated
from tests.sim.interfaces import SimClock
from tests.sim.net import Weather
from tests.support.memory_backend import OBJECT_STORE
from tests.support.polling import until
from tests.support.relay import MBIT
from tests.support.tiers import in_release

SIZE = 1_000_000


@pytest.mark.integration
@for_bucket_and_directory
@simulated
async def test_the_log_is_sent_at_most_twice(cluster, kind):
    await cluster.start(kind, backup_every=0)
    link = cluster.world.link
    link.bytes_per_s["up"] = MBIT

    for _ in range(3):
        await cluster.world.write_large(SIZE)
    await cluster.world.write()
    await asyncio.sleep(6 * SIZE / MBIT + 5)  # Each of the three writes is sent twice.

    assert cluster.is_uploaded()
    assert (await cluster.request_status()).verdict == "SAFE"
    assert 3 * SIZE < link.carried_bytes["up"] < 6.1 * SIZE


def new_host(cluster, kind=OBJECT_STORE, **settings):
    """Return a host behind a slow link that has never run, and whose segments can hold a whole import."""
    [host] = cluster.create_hosts(kind, **settings)
    cluster.world.link.bytes_per_s.update(up=MBIT, down=MBIT)
    wal = replace(host.config.wal, segment_bytes_max=16 * SIZE, archive_timeout=10.0)
    host.config = replace(host.config, wal=wal)
    return host


async def boot_and_write(host):
    """Boot the host, wait until it leads, and write a row."""
    await host.boot()
    await until(host.world.leader)
    await host.world.write()


@pytest.mark.integration
@for_bucket_and_directory
@pytest.mark.parametrize("is_new", [True, False], ids=["new", "restarted"])
@pytest.mark.parametrize("pause_s", [0.1, *in_release("long", [0.02, 0.2])])
@simulated
async def test_an_import_just_after_a_start_is_protected_by_its_first_upload(cluster, kind, is_new, pause_s):
    host = new_host(cluster, kind)
    await boot_and_write(host)
    if not is_new:
        await asyncio.sleep(30)
        await host.stop()
        await boot_and_write(host)
    await asyncio.sleep(pause_s)

    # Import four large values, and poll as `wait_protected` does.
    started_s = cluster.world.loop.time()
    for _ in range(4):
        await cluster.world.write_large(SIZE)
    await cluster.world.write()
    reply = await poll_protected(host)
    while reply["problem"]:
        reply = await poll_protected(host, reply["index"])

    # That took little more than sending them once.
    assert cluster.world.loop.time() - started_s < 1.25 * 4 * SIZE / MBIT
    assert cluster.is_uploaded()

    # The first backup and its verification follow.
    await asyncio.sleep(20 * SIZE / MBIT)
    assert (await cluster.request_status()).protection.last_verification is not None


@pytest.mark.integration
@simulated
async def test_a_link_that_is_always_busy_delays_the_first_backup_only_until_it_is_overdue(cluster):
    await boot_and_write(new_host(cluster, backup_every=30.0))

    # The writes arrive faster than the link can carry them.
    for _ in range(20):
        await cluster.world.write_large(SIZE // 2)
        await asyncio.sleep(SIZE / 3 / MBIT)

    assert cluster.manifests()


@pytest.mark.release
@simulated
async def test_a_backlog_does_not_hide_a_first_backup_that_fails(cluster):
    host = new_host(cluster)
    cluster.world.storage.fail("put", "snapshots/*", times=10_000)
    await boot_and_write(host)
    await asyncio.sleep(30)

    # The status reports the failing backup all the time.
    for _ in range(20):
        await cluster.world.write_large(SIZE // 3)
        for _ in range(3):
            assert "backup" in await cluster.problem_steps()
            await asyncio.sleep(1)


@pytest.mark.integration
@simulated
async def test_restarts_during_an_outage_leave_one_segment_to_upload(cluster):
    storage = await cluster.start()
    [host] = cluster.world.hosts
    storage.fail("put", "*", times=10_000)

    for _ in range(4):
        host.crash(loses_power=False)
        await boot_and_write(host)
        await asyncio.sleep(2)

    assert host.node.replica.archiving.archiver.lag().segments <= 1


@simulated
async def test_a_restart_on_a_full_disk_keeps_its_leader_during_an_outage(cluster):
    storage = await cluster.start()
    [host] = cluster.world.hosts
    storage.fail("list", "*", times=10_000)

    # The disk is full.
    host.config = replace(host.config, store=replace(host.config.store, disk_free_bytes_min=SIZE))
    host.crash(loses_power=False)
    host.disk.capacity_bytes = SIZE
    # The open segment has space left, but a new one does not fit.
    host.disk.fails_with_enospc = lambda change: ".wal" in change.path and not host.disk.exists(change.path)

    for _ in range(2):
        await host.boot()
        await asyncio.sleep(5)
        assert cluster.world.leader() is host
        await host.stop()


@pytest.mark.integration
@simulated
async def test_a_new_leader_does_not_seal_before_a_distant_voter_can_outvote_a_wrong_clock(
    cluster, monkeypatch
):
    """A seal records the time from the voters' clocks. It takes all three to outvote a wrong one."""
    await cluster.start(nodes=3)
    wrong_clock_host, successor, _ = cluster.world.hosts

    # The link between the successor n2 and the third voter is slow.
    weather = cluster.world.network.local_weather
    weather["n2", "n3"] = weather["n3", "n2"] = Weather(0.015, 0.015)

    # The clock of n1 is a minute ahead, and n1 leads.
    await wrong_clock_host.stop()
    wrong_clock_host.clock = SimClock(cluster.world.loop)
    wrong_clock_host.clock.skew_ns = 60 * 10**9
    await wrong_clock_host.boot()
    await asyncio.sleep(5)
    await cluster.call("leader_transfer", wrong_clock_host.name)
    await successor.stop()  # It forgets the clocks of its peers.
    await successor.boot()
    await asyncio.sleep(5)
    cluster.world.link.is_hanging = True  # Attaching to the repository would cause a seal too.

    clock_counts = []
    real_annotate = LogTime.annotate

    def count_clocks(log_time, marker):
        annotated = real_annotate(log_time, marker)
        clock_counts.append(annotated.clocks)
        return annotated

    # The successor takes over. Each of its markers must be based on three clocks.
    monkeypatch.setattr(LogTime, "annotate", count_clocks)
    await cluster.call("leader_transfer", successor.name)
    await asyncio.sleep(1)
    cluster.world.link.is_hanging = False
    await cluster.until_safe()
    assert set(clock_counts) == {3}


async def seal_during_an_upload(cluster):
    """Let the timer seal a segment while its parts are in flight. Return the host and their last index."""
    await cluster.start(backup_every=0)
    [host] = cluster.world.hosts
    await host.stop()
    host.config = replace(host.config, wal=replace(host.config.wal, segment_bytes_max=16 * SIZE))
    await host.boot()
    await asyncio.sleep(10)

    cluster.world.link.bytes_per_s["up"] = MBIT
    for _ in range(3):
        await cluster.world.write_large(SIZE)
    index = host.node.replica.raft.commit_index
    await asyncio.sleep(2)

    host.config = replace(host.config, wal=replace(host.config.wal, archive_timeout=1.0))
    host.process.run(host.node.take_config, host.config)
    await asyncio.sleep(2)
    assert host.node.replica.wal.sealed_through > index
    return host, index


@pytest.mark.integration
@simulated
async def test_a_segment_does_not_slow_down_the_first_upload_of_its_rows(cluster):
    host, index = await seal_during_an_upload(cluster)

    # The parts get the whole link first, and the segment follows.
    await asyncio.sleep(3 * SIZE / MBIT)
    assert host.node.host.protector.uploaded_index(host.node.replica) >= index
    await asyncio.sleep(3 * SIZE / MBIT)
    assert host.node.replica.state.archiving.through > index


@pytest.mark.integration
@simulated
async def test_a_segment_does_not_wait_for_the_stream_to_a_former_repository(cluster):
    host, index = await seal_during_an_upload(cluster)

    # The node moves to an empty repository.
    backup = replace(host.config.backup, protect=cluster.spare, repo=cluster.spare)
    host.process.run(host.node.take_config, replace(host.config, backup=backup))
    await asyncio.sleep(12 * SIZE / MBIT)

    assert host.node.replica.state.archiving.through > index


@simulated
async def test_a_restarted_node_downloads_its_last_part_once(cluster):
    storage = await cluster.start(backup_every=0)
    link, [host] = cluster.world.link, cluster.world.hosts
    storage.fail("put", "*.wal", times=1000)  # A segment would replace the part.
    await cluster.world.write_large(SIZE)
    await asyncio.sleep(2)
    host.crash(loses_power=False)

    # Make the part with the large write the last one.
    for key in cluster.keys(".part")[::-1]:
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
