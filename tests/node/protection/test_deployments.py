"""An application without a volume that is deployed again and again, in virtual time."""

import asyncio
from collections import Counter

import pytest

from neumann.backup.restore import automatic_restore, execute
from neumann.backup.restore.merging import OVERDUE_FILES
from neumann.embedded import lifecycle
from neumann.errors import AccessDenied, WrongHistory
from neumann.storage.store import compaction
from neumann.storage.store.checkpoint import Checkpointer
from tests.node.protection.simulated import is_protected, simulated, start_other, step
from tests.sim.disk import SimDisk
from tests.support.memory_backend import OBJECT_STORE

pytestmark = pytest.mark.integration

LIKE_S3 = OBJECT_STORE._replace(parallel_reads=16)


async def deploy(it):
    """Replace the only instance, and return the disk of the old one."""
    [host] = it.world.hosts
    await host.stop()
    old_disk, host.disk = host.disk, SimDisk()
    lifecycle._restore(it.world.file_env(host.disk), host.config)
    await host.boot()
    await asyncio.sleep(10)
    return old_disk


async def after_long_runs(it, runs, segments=12):
    """Each run leaves more log than a page of a look shows. Returns their disks."""
    disks = []
    for _ in range(runs):
        await it.segments(segments)
        disks.append(await deploy(it))
    await asyncio.sleep(5)
    await it.ask()  # Until the next probe, only the look of `wait_protected` can notice anything.
    return disks


def monitor_of(host):
    return host.node.host.protector._leadership._monitor


@pytest.fixture
def short_pages(monkeypatch):
    monkeypatch.setattr("neumann.node.protection.rivals._NAMES_PER_ANCESTOR", 2)


@pytest.mark.usefixtures("short_pages")
@simulated
async def test_wait_protected_lists_the_earlier_logs_concurrently(it):
    """Bug: it listed the ends of the earlier logs one after the other."""
    storage = await it.start(LIKE_S3)
    await after_long_runs(it, 5)
    await it.world.write()
    listings = Counter()  # The consecutive requests of one thread have the same virtual time.

    def count(operation, key):
        if operation == "list":
            listings[it.world.loop.time()] += 1

    storage.on_request = count
    it.world.link.lane_s = lambda random: random.uniform(0.9, 1) * it.world.link.latency_s
    assert not (await step(it.world.leader()))["problem"]
    assert listings.total() <= 6
    assert max(listings.values()) <= 2
    assert max(listings) - min(listings) <= 2 * it.world.link.latency_s


@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("run", [0, 1])
@simulated
async def test_a_write_of_any_earlier_instance_is_noticed_without_a_probe(it, run):
    """Why a look cannot skip the log of an instance that has stopped, even several deployments ago."""
    await it.start(LIKE_S3)
    disks = await after_long_runs(it, 3)
    newest = it.world.leader()
    stray = await start_other(it.world, disks[run])
    await asyncio.sleep(5)
    assert await is_protected(newest)
    probed = monitor_of(newest).view

    await it.world.write(stray)
    await asyncio.sleep(1)
    await it.world.write()
    with pytest.raises(WrongHistory):
        it.world.restore(SimDisk(), newest.config)
    assert "remedy" in await step(newest)
    assert monitor_of(newest).view is probed
    assert not await is_protected(newest)
    assert not await is_protected(stray)


@pytest.mark.usefixtures("short_pages")
@simulated
async def test_one_denied_listing_fails_the_whole_look(it):
    storage = await it.start(LIKE_S3)
    await after_long_runs(it, 3)

    def deny_once(operation, key):
        if operation == "list":
            storage.on_request = None
            raise AccessDenied(key)

    await it.world.write()
    storage.on_request = deny_once
    assert (await step(it.world.leader()))["problem"]
    assert await is_protected(it.world.leader())


@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("is_cancelled", [False, True])
@simulated
async def test_listings_that_hang_leave_threads_for_the_uploads(it, is_cancelled):
    """Bug: they were all repeated at once. After a short outage, no thread was left to repeat an upload."""
    await it.start(LIKE_S3)
    await after_long_runs(it, 9, segments=24)
    leader = it.world.leader()
    it.world.link.is_black = True
    if is_cancelled:
        for _ in range(6):
            await step(leader)  # Without a new write, each call runs its own look, and gives up on it.
    else:
        monitor_of(leader).rivals.request_look()
        await asyncio.sleep(16)
    await it.world.write()
    await asyncio.sleep(1)
    assert not it.is_uploaded()
    it.world.link.is_black = False
    await asyncio.sleep(4)
    assert it.is_uploaded()
    assert await is_protected(leader)


@simulated
async def test_a_restore_finishes_a_large_merge_only_when_files_pile_up(it, monkeypatch):
    """Bug: the first read waited for a pending merge of any size."""

    async def outlast_the_run(self, params):
        await asyncio.sleep(3600)

    monkeypatch.setattr(compaction, "SMALL_MERGE_BYTES_MAX", 0)
    monkeypatch.setattr(compaction, "_purge", lambda tables: ())
    monkeypatch.setattr(Checkpointer, "_run_merge", outlast_the_run)
    await it.start()
    counts = []
    for _ in range(OVERDUE_FILES + 3):
        await it.world.write()
        await deploy(it)
        counts.append(len(it.world.leader().node.replica.manifest.tables))
    assert max(counts) == OVERDUE_FILES
    assert counts[-1] < compaction.FAN


@pytest.mark.parametrize(("step_name", "is_advised"), [("replay_into", True), ("finish_compaction", False)])
@simulated
async def test_only_a_slow_replay_logs_the_advice(it, monkeypatch, caplog, step_name, is_advised):
    await it.start()
    await it.world.write()
    await it.world.leader().stop()
    env, original = it.world.file_env(SimDisk()), getattr(execute, step_name)

    def take_eleven_seconds(*arguments):
        later_ns = env.clock.monotonic_ns() + 11 * 10**9
        monkeypatch.setattr(type(env.clock), "monotonic_ns", lambda self: later_ns)
        return original(*arguments)

    monkeypatch.setattr(execute, step_name, take_eleven_seconds)
    lifecycle._restore(env, it.world.hosts[0].config)
    assert (automatic_restore.SLOW_REPLAY_NOTE in caplog.text) == is_advised
