"""Tasks that wait for a state of the replica."""

import asyncio

import pytest

from neumann.errors import StorageFailed
from neumann.node.replica.waiters import Waiters
from tests.support.nodes import config_of, one_node, put

pytestmark = pytest.mark.integration


async def test_a_notification_wakes_only_the_tasks_whose_condition_holds():
    waiters = Waiters()
    state = {"a": False, "b": False, "c": False}
    tasks = {key: asyncio.create_task(waiters.until(lambda key=key: state[key])) for key in state}
    await asyncio.sleep(0)
    state["a"] = True
    del state["b"]
    waiters.notify()
    assert await tasks["a"]
    with pytest.raises(KeyError):
        await tasks["b"]
    assert tasks["c"].cancel()
    await asyncio.wait([tasks["c"]])
    assert not await waiters.until(lambda: False, 0)
    assert not waiters.is_armed


async def test_a_write_and_a_failure_end_a_wait_without_a_tick(tmp_path):
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        replica._timer.cancel()
        index = replica.raft.last.index
        applied = asyncio.create_task(replica.wait_until(lambda: node.applied_index > index))
        in_vain = asyncio.create_task(replica.wait_until(lambda: False))
        await node.write(put("a"))
        assert await applied
        replica.fail(StorageFailed("the disk is gone"))
        assert not await in_vain
