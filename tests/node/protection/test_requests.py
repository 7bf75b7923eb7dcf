"""The requests that a leader sends to an object store, which bills each of them, in virtual time."""

import asyncio
from itertools import pairwise

import pytest

from neumann.errors import AccessDenied
from tests.node.protection.simulated import simulated, step, steps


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
