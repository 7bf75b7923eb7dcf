"""The leader sends few requests to an object store, which bills each of them.

A *probe* is the periodic inspection of the repository by the leader. A status request also causes one, unless
the last is very recent. `poll_protected` is one request of the polling loop behind `wait_protected`. The
`problem` in its reply is empty once the writes are protected.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory. `start`
returns its `storage`, which counts `requests` by operation. `segments(n)` writes and archives n log segments.
`problem_steps()` returns the kinds of problems in the status.
"""

import asyncio
from itertools import pairwise

import pytest

from neumann.errors import AccessDenied
from neumann.format import history, names
from tests.node.protection.simulated import (
    becomes_protected,
    new_history,
    poll_protected,
    restore_in_place,
    simulated,
)
from tests.support.memory_backend import MemoryBackend

pytestmark = pytest.mark.integration


def deny_probes(storage):
    """Make probes fail while uploads keep working. Return a list that collects the time of each failure."""
    probe_times_s = []
    loop = asyncio.get_running_loop()

    def deny(operation, key):
        if (operation, key) == ("list", "snapshots/"):
            probe_times_s.append(loop.time())
            raise AccessDenied(key)

    storage.on_request = deny
    return probe_times_s


@pytest.mark.parametrize("caller", [None, "status", "wait_protected"])
@simulated
async def test_a_failing_probe_backs_off_unless_a_caller_waits(cluster, caller):
    storage = await cluster.start()
    host = cluster.world.leader()
    probe_times_s = deny_probes(storage)

    # The pauses between the failing probes grow to a minute.
    await asyncio.sleep(210)
    pauses_s = [round(later - earlier) for earlier, later in pairwise(probe_times_s)]
    assert pauses_s[-3:] == [30, 60, 60]
    reply = await poll_protected(host)
    assert reply["problem"]

    # The fault ends. A caller sees that within seconds, and otherwise the next periodic probe does.
    storage.on_request = None
    if caller == "wait_protected":
        assert await becomes_protected(host, reply, polls=10)
    elif caller == "status":
        await asyncio.sleep(4)
        assert not await cluster.problem_steps()
    else:
        await asyncio.sleep(62)
        assert host.node.host.protector.status().ok


@simulated
async def test_status_requests_share_a_failed_probe(cluster):
    probe_times_s = deny_probes(await cluster.start())
    await asyncio.sleep(40)
    probe_times_s.clear()

    for _ in range(100):
        assert "probe" in await cluster.problem_steps()
        await asyncio.sleep(0.1)

    # A hundred requests in about ten seconds have caused only a few probes.
    assert len(probe_times_s) <= 4


@simulated
async def test_a_cached_status_sends_no_request_and_follows_the_periodic_probe(cluster):
    storage = await cluster.start(nodes=3, copy_every=3600.0)

    follower = cluster.follower()

    async def cached_verdict():
        status = await follower.process.call(follower.node.admin.run("status", cached=True))
        return status["verdict"]

    await asyncio.sleep(5)
    await cluster.request_status()
    deny_probes(storage)
    await asyncio.sleep(5)

    # A probe would fail now, but the cached status causes none.
    storage.requests.clear()
    assert await cached_verdict() == "SAFE"
    assert not storage.requests

    # Within a minute, the periodic probe fails.
    await asyncio.sleep(60)
    assert await cached_verdict() != "SAFE"


@pytest.mark.parametrize("restores", [0, 1])
@simulated
async def test_old_log_is_skipped_with_few_listings(cluster, restores):
    listed_segments = []

    class Recording(MemoryBackend):
        def list(self, key="", **options):
            entries = super().list(key, **options)
            listed_segments.extend(name for name in entries if name.endswith(".wal"))
            return entries

    # Each timeline has 60 segments, all from before the newest backup.
    storage = await cluster.start(backend=Recording)
    await cluster.segments(60)
    if restores:
        restored = await restore_in_place(cluster)
        await restored.boot()
        await asyncio.sleep(10)
        await cluster.segments(60)
    host = cluster.world.leader()
    cluster.request_backup()
    await asyncio.sleep(14)

    # A probe lists only a few of them.
    listed_segments.clear()
    await cluster.request_status()
    assert 0 < len(listed_segments) <= 2 + 20 * restores

    # Protecting a write takes its upload, and one listing for each timeline.
    storage.requests.clear()
    await cluster.world.write()
    assert not (await poll_protected(host))["problem"]
    assert storage.requests == {"put": 1, "list": 1 + restores}


@simulated
async def test_a_probe_finds_another_cluster_whose_names_sort_first(cluster):
    storage = await cluster.start()
    await cluster.segments(3)
    host = cluster.world.leader()
    other = new_history(1)  # The history of an unrelated cluster.
    storage.objects[f"wal/{names.history_name(other.timeline)}"] = history.encode(other)

    for _ in range(2):
        await cluster.world.write()
        assert not await becomes_protected(host, await poll_protected(host), polls=2)


@simulated
async def test_files_that_are_not_log_take_few_listings(cluster):
    """Bug: a probe listed them two at a time, such as those that an earlier `archive_command` compressed."""
    storage = await cluster.start()
    await cluster.segments(3)
    storage.requests.clear()
    await cluster.request_status()
    usual_listings = storage.requests["list"]

    first = cluster.keys(".wal")[0]
    for number in range(200):
        storage.objects[f"{first}.{number}.gz"] = b""
    await asyncio.sleep(4)

    storage.requests.clear()
    await cluster.request_status()
    assert 0 < storage.requests["list"] <= usual_listings + 1
