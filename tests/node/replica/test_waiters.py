"""`Waiters` lets tasks wait until a condition on the replica holds. `notify` checks the conditions."""

import asyncio

import pytest

from neumann.errors import StorageFailed
from neumann.node.replica.waiters import _INTERVAL_S, Waiters
from tests.sim.loop import SimLoop
from tests.support.nodes import config_of, one_node, put

pytestmark = pytest.mark.integration


async def test_a_notification_wakes_only_the_tasks_whose_condition_holds():
    waiters = Waiters()
    state = {"a": False, "b": False, "c": False}
    tasks = {key: asyncio.create_task(waiters.until(lambda key=key: state[key])) for key in state}
    await asyncio.sleep(0)

    # The condition of "a" becomes true, that of "b" raises an error, and that of "c" stays false.
    state["a"] = True
    del state["b"]
    waiters.notify()

    assert await tasks["a"]
    with pytest.raises(KeyError):
        await tasks["b"]
    assert tasks["c"].cancel()
    await asyncio.wait([tasks["c"]])

    # A wait that times out returns False. Neither it nor the cancelled one stays registered.
    assert not await waiters.until(lambda: False, 0)
    assert not waiters.is_armed


def test_a_burst_of_checks_is_prompt_and_a_stream_of_them_is_limited():
    checked_s = []

    async def notify_for_ten_seconds():
        loop = asyncio.get_running_loop()
        waiters = Waiters()
        waiting = asyncio.create_task(waiters.until(lambda: checked_s.append(loop.time()), 10))
        while not waiting.done():
            waiters.notify()
            await asyncio.sleep(0.001)

    SimLoop().run(notify_for_ten_seconds())  # Its time is virtual.

    assert checked_s[20] - checked_s[0] < 20 * _INTERVAL_S / 4
    assert len(checked_s) <= 1.1 * 10 / _INTERVAL_S


async def test_a_write_and_a_failure_end_a_wait_without_a_tick(tmp_path):
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        replica._timer.cancel()  # Stop the ticks, so that none can end a wait.
        index = replica.raft.last.index
        applied = asyncio.create_task(replica.wait_until(lambda: node.applied_index > index))
        never_true = asyncio.create_task(replica.wait_until(lambda: False))

        await node.write(put("a"))
        assert await applied

        replica.fail(StorageFailed("the disk is gone"))
        assert not await never_true
