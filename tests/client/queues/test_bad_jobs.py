"""A job that crashes its worker, blocks its event loop or hangs must not harm the other jobs."""

import asyncio
from contextlib import suppress

import pytest

from neumann.client.queues.delivery import Delivery
from tests.client.queues.simulating import simulate


@pytest.mark.parametrize("downtime_s", [2, 15])
def test_jobs_that_die_together_twice_are_retried_at_different_times(downtime_s):
    async def script(db, queue):
        async def note_time(job):
            delays_s.append(db.world.loop.time() - restarted_s)

        for number in range(8):
            await queue.put(number)
        for _ in range(2):  # The first retry has no random delay, so `wait_s=0` finds the jobs.
            for _ in range(8):
                job = await Delivery(db.transport, "q", 1, 0, 5, 0).begin()
                job.claim.lease.stop()
            await asyncio.sleep(downtime_s)
        delays_s = []
        restarted_s = db.world.loop.time()
        with suppress(TimeoutError):
            await asyncio.wait_for(queue.work(note_time, concurrency=8), 6)
        assert len(delays_s) == 8
        assert max(delays_s) - min(delays_s) > 2

    simulate(script)
