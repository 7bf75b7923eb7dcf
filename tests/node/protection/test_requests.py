"""The requests that a leader sends to an object store, which bills each of them, in virtual time."""

import asyncio
from itertools import pairwise

import pytest

from neumann.errors import AccessDenied
from neumann.format import history, names
from tests.node.protection.simulated import new_history, restore_in_place, simulated, step, steps
from tests.support.memory_backend import MemoryBackend

pytestmark = pytest.mark.integration


def deny_probes(storage):
    """Uploads keep working. Returns a list that collects the time of each failed probe."""
    times, loop = [], asyncio.get_running_loop()

    def deny(operation, key):
        if (operation, key) == ("list", "snapshots/"):
            times.append(loop.time())
            raise AccessDenied(key)

    storage.on_request = deny
    return times


@pytest.mark.parametrize("caller", [None, "status", "wait_protected"])
@simulated
async def test_a_failing_probe_backs_off_unless_a_caller_waits(it, caller):
    storage = await it.start()
    host, times = it.world.leader(), deny_probes(storage)
    await asyncio.sleep(210)
    assert [round(later - earlier) for earlier, later in pairwise(times)][-3:] == [30, 60, 60]
    reply = await step(host)
    assert reply["problem"]
    storage.on_request = None
    if caller == "wait_protected":
        assert await steps(host, reply, 10)
    elif caller == "status":
        await asyncio.sleep(4)
        assert not await it.steps()
    else:
        await asyncio.sleep(62)
        assert host.node.host.protector.status().ok


@simulated
async def test_status_requests_share_a_failed_probe(it):
    times = deny_probes(await it.start())
    await asyncio.sleep(40)
    times.clear()
    for _ in range(100):
        assert "probe" in await it.steps()
        await asyncio.sleep(0.1)
    assert len(times) <= 4


@simulated
async def test_a_cached_status_sends_no_request_and_follows_the_periodic_probe(it):
    storage = await it.start(nodes=3, copy_every=3600.0)
    follower = next(host for host in it.world.hosts if host is not it.world.leader())
    await asyncio.sleep(5)
    await it.ask()
    deny_probes(storage)
    await asyncio.sleep(5)
    storage.requests.clear()
    assert (await follower.process.call(follower.node.admin.run("status", cached=True)))["verdict"] == "SAFE"
    assert not storage.requests
    await asyncio.sleep(60)
    assert (await follower.process.call(follower.node.admin.run("status", cached=True)))["verdict"] != "SAFE"


@pytest.mark.parametrize("restores", [0, 1])
@simulated
async def test_old_log_is_skipped_with_few_listings(it, restores):
    listed = []

    class Recording(MemoryBackend):
        def list(self, key="", **options):
            entries = super().list(key, **options)
            listed.extend(name for name in entries if name.endswith(".wal"))
            return entries

    storage = await it.start(backend=Recording)
    await it.segments(60)
    if restores:
        await (await restore_in_place(it)).boot()
        await asyncio.sleep(10)
        await it.segments(60)
    host = it.world.leader()
    host.node.host.protector.request_backup()
    await asyncio.sleep(14)
    listed.clear()
    await it.ask()
    assert 0 < len(listed) <= 2 + 20 * restores
    storage.requests.clear()
    await it.world.write()
    assert not (await step(host))["problem"]
    assert storage.requests == {"put": 1, "list": 1 + restores}


@simulated
async def test_a_probe_finds_another_cluster_whose_names_sort_first(it):
    storage = await it.start()
    await it.segments(3)
    host, other = it.world.leader(), new_history(1)
    storage.objects[f"wal/{names.history_name(other.timeline)}"] = history.encode(other)
    for _ in range(2):
        await it.world.write()
        assert not await steps(host, await step(host), 2)


@simulated
async def test_files_that_are_not_log_take_few_listings(it):
    """Bug: a probe listed them two at a time, such as those that an earlier `archive_command` compressed."""
    storage = await it.start()
    await it.segments(3)
    storage.requests.clear()
    await it.ask()
    usual = storage.requests["list"]
    first = it.keys(".wal")[0]
    for number in range(200):
        storage.objects[f"{first}.{number}.gz"] = b""
    await asyncio.sleep(4)
    storage.requests.clear()
    await it.ask()
    assert 0 < storage.requests["list"] <= usual + 1
