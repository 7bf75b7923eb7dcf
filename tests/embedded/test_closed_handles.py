"""Closing a handle loses no job, and does not fail the calls that come after it.

Each `neumann.sync.open` of one directory returns another handle of the same store. Updates of one row take
turns within a process, and a `Turn` is the lock for which they wait.
"""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann
import neumann.sync
from neumann.client.lifetime import store_closed
from neumann.client.turn import Turn
from neumann.errors import Unavailable
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration


def test_a_job_that_its_worker_abandons_at_close_is_delivered_again(tmp_path):
    with neumann.sync.open(tmp_path) as db, neumann.sync.open(tmp_path) as worker:
        db.queue("mail").put("ann")

        with pytest.raises(Unavailable), worker.queue("mail").take(lease_s=600, backoff_s=0) as job:
            worker.close()
            assert job.is_lost

        with db.queue("mail").take(wait_s=60) as again:
            assert again.id == job.id


async def test_a_job_that_is_abandoned_while_the_store_closes_is_delivered_again(tmp_path):
    async with neumann.open(tmp_path) as db:
        await db.queue("mail").put("ann")

        with pytest.raises(Unavailable):
            async with db.queue("mail").take(backoff_s=0) as job:
                closing = asyncio.create_task(db.close())
                while not job.is_lost:
                    await asyncio.sleep(0)
        await closing

    async with neumann.open(tmp_path) as db, db.queue("mail").take(wait_s=60) as again:
        assert again.id == job.id


def test_an_increment_survives_the_close_of_a_handle_that_waits_before_it(tmp_path):
    def count_waiting():
        """Return how many threads wait for the row's turn, in a function named `held`."""
        return sum(frame.f_code.co_name == "held" for frame in sys._current_frames().values())

    def close_the_first_waiter(_):
        """While this update has the turn, queue two increments, and close the first one's handle."""
        for handle in (closed, db):
            calls.append(pool.submit(handle.increment, "t", "k"))
            wait_until(lambda: count_waiting() == len(calls), "it waits for its turn")
        closed.close()
        return 1

    calls = []
    with neumann.sync.open(tmp_path) as db, ThreadPoolExecutor() as pool:
        closed = neumann.sync.open(tmp_path)
        db.update("t", "k", close_the_first_waiter)

        ended, survived = calls
        assert isinstance(ended.exception(60), Unavailable)
        assert survived.result(60) == 2


async def test_a_task_of_a_reopened_store_gets_its_turn_after_one_that_close_has_ended():
    turn = Turn()

    async def call(is_closed):
        async with turn:
            await asyncio.sleep(0)
            if is_closed:
                raise store_closed()

    *_, outcome_after_reopening = await asyncio.gather(
        call(True), call(True), call(False), return_exceptions=True
    )
    assert outcome_after_reopening is None
