"""`Slots` serves tasks in order, and loses no slot when one is cancelled."""

import asyncio

import pytest

from neumann.client.rpc.slots import Slots


async def start_taking(slots, count):
    task = asyncio.create_task(slots.take(count))
    await asyncio.sleep(0)
    return task


async def test_a_task_that_needs_many_slots_is_not_overtaken():
    slots = Slots(3)
    await slots.take(1)
    many = await start_taking(slots, 3)
    one = await start_taking(slots, 1)

    slots.release(1)
    await many
    assert not one.done()

    slots.release(3)
    await one


@pytest.mark.parametrize("is_granted", [False, True])
async def test_the_slots_of_a_cancelled_task_go_to_the_next(is_granted):
    slots = Slots(3)
    await slots.take(1)
    cancelled = await start_taking(slots, 3)
    following = await start_taking(slots, 2)

    if is_granted:
        slots.release(1)
    cancelled.cancel()
    await asyncio.wait_for(following, 5)

    # The third slot is free only if the first holder has released it.
    third = await start_taking(slots, 1)
    assert third.done() == is_granted
    third.cancel()
