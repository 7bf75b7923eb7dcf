"""A job that crashes its worker, blocks its event loop or hangs must not harm the other jobs.

A worker holds a *lease* on its job: an expiring row in LEASES, which it renews. A job whose lease ends is
delivered again. `queue.work(handler)` runs up to `concurrency` handlers, each in a *slot*. `simulate(script)`
runs `script(db, queue)` on a simulated cluster with a virtual clock.
"""

import asyncio
import time
from contextlib import suppress

import pytest

import neumann
from neumann.client.queues.delivery import Delivery
from neumann.errors import LockLost
from neumann.format.job_rows import LEASES
from tests.client.intercepting import intercept
from tests.client.queues.simulating import simulate


@pytest.mark.integration
@pytest.mark.parametrize("downtime_s", [2, 15])
def test_jobs_that_die_together_twice_are_retried_at_different_times(downtime_s):
    async def script(db, queue):
        async def note_time(job):
            delays_s.append(db.world.loop.time() - restarted_s)

        for number in range(8):
            await queue.put(number)

        # All eight jobs are taken twice by workers that die, and so stop renewing their leases.
        for _ in range(2):  # The first retry has no random delay, so `wait_s=0` finds the jobs.
            for _ in range(8):
                job = await Delivery(
                    db.transport, "q", lease_s=1, wait_s=0, attempts_max=5, backoff_s=0
                ).begin()
                job.claim.lease.stop()
            await asyncio.sleep(downtime_s)

        # A healthy worker then gets them spread over several seconds.
        delays_s = []
        restarted_s = db.world.loop.time()
        with suppress(TimeoutError):
            await asyncio.wait_for(queue.work(note_time, concurrency=8), 6)

        assert len(delays_s) == 8
        assert max(delays_s) - min(delays_s) > 2

    simulate(script)


async def test_a_handler_that_blocks_its_loop_beyond_the_lease_runs_once_and_so_does_its_neighbour(
    tmp_path, caplog
):
    calls = []
    stop = asyncio.Event()
    neighbour_runs = asyncio.Event()

    async def handle(job):
        calls.append(job.value)
        if job.value == "blocking":
            await neighbour_runs.wait()
            time.sleep(1.5)  # longer than the lease
        neighbour_runs.set()
        # Both leases expire, but both handlers are still running.
        while await db.count(LEASES):
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.5)  # The idle slot finds the timers of both jobs.
        stop.set()

    async with neumann.open(tmp_path) as db, asyncio.timeout(60):
        queue = db.queue("q")
        job_id = await queue.put("blocking")
        await queue.put("neighbour")
        await queue.work(handle, concurrency=3, stop=stop, lease_s=1, backoff_s=0)

        assert sorted(calls) == ["blocking", "neighbour"]
        assert not any(await queue.counts())
    assert any(job_id in message and "blocked" in message for message in caplog.messages)


@pytest.mark.integration
@pytest.mark.parametrize("seen", ["nothing", "is_lost", "LockLost"])
def test_a_job_without_its_lease_is_completed_unless_its_handler_has_seen_that(seen):
    async def script(db, queue):
        async def handle(job):
            async def complete(tx):
                tx.complete(job)

            attempts.append(job.attempts)
            if job.attempts > 1:
                return

            # The first attempt loses its lease, and notices that in one of two ways or not at all.
            await db.delete(LEASES, neumann.key("q", job.id))
            await asyncio.sleep(2)
            if seen == "is_lost":
                assert job.is_lost
            elif seen == "LockLost":
                with suppress(LockLost):
                    await db.transact(complete)

        attempts = []
        await queue.put(1)
        with suppress(TimeoutError):
            await asyncio.wait_for(queue.work(handle, concurrency=2, lease_s=1, backoff_s=0), 5)

        assert attempts == ([1] if seen == "nothing" else [1, 2])
        assert await db.tables() == []

    simulate(script)


def test_a_claim_that_expires_before_its_response_is_read_uses_no_attempt():
    """That happens to one slot while the handler of another one blocks the event loop."""

    async def script(db, queue):
        async def commit_with_late_response(*arguments):
            db.transport.commit = commit
            index = await commit(*arguments)
            await asyncio.sleep(3)  # longer than the lease
            return index

        await queue.put(1)
        commit = db.transport.commit
        db.transport.commit = commit_with_late_response

        async with queue.take(lease_s=1, wait_s=10, attempts_max=1) as job:
            assert (job.attempts, job.error) == (1, "")
        assert not any(await queue.counts())

    simulate(script)


def test_a_transaction_that_has_lost_two_leases_completes_neither_job():
    """It raises only one LockLost, but that tells both blocks that none of its writes took effect."""

    async def script(db, queue):
        async def complete(tx):
            tx.complete(outer)
            tx.complete(inner)

        await queue.put(1)
        await queue.put(2)

        with pytest.raises(LockLost):
            async with queue.take() as outer, queue.take() as inner:
                for job in outer, inner:
                    await db.delete(LEASES, neumann.key("q", job.id))
                with pytest.raises(LockLost):
                    await db.transact(complete)

        assert (await queue.counts()).delayed == 2

    simulate(script)


@pytest.mark.integration
@pytest.mark.parametrize(
    "suppressed", [(), (asyncio.CancelledError,)], ids=["cancellable", "ignores cancellation"]
)
def test_a_job_that_exceeds_its_time_limit_uses_an_attempt_once_its_handler_has_ended(suppressed):
    async def script(db, queue):
        async def handle(job):
            calls.append((job.value, job.attempts))
            if job.value == "hanging":
                try:
                    with suppress(*suppressed):
                        await asyncio.Event().wait()
                finally:
                    # The job must still count as running during this slow cleanup.
                    await asyncio.sleep(3)
                    running_counts.append((await queue.counts()).running)

        calls = []
        running_counts = []
        await queue.put("hanging")
        await queue.put("healthy")
        with suppress(TimeoutError):
            await asyncio.wait_for(queue.work(handle, lease_s=1, attempts_max=2, time_limit_s=0.5), 10)

        assert calls == [("hanging", 1), ("healthy", 1), ("hanging", 2)]
        assert running_counts == [1, 1]
        (failed,) = [job async for job in queue.failed()]
        assert failed.value == "hanging"
        assert failed.error.startswith("TimeoutError")

    simulate(script)


@pytest.mark.integration
def test_a_time_limit_does_not_count_the_wait_for_a_blocked_event_loop():
    """Bug: the limit began before the handler, which was then cancelled at its first `await`."""

    async def script(db, queue):
        async def claim_together(real, *arguments):
            index = await real(*arguments)
            if not blocks_s:
                await claims.wait()
            return index

        async def handle(job):
            if blocks_s:
                await asyncio.sleep(0.01)
            else:
                blocks_s.append(2)

        # A virtual clock stands still while the loop is blocked, so the first handler moves the worker's.
        blocks_s = []
        db.transport.context.monotonic_s = lambda: db.world.loop.time() + sum(blocks_s)
        await queue.put(1)
        await queue.put(2)
        claims = asyncio.Barrier(2)
        intercept(db, "commit", claim_together)

        result = await queue.work(handle, concurrency=2, time_limit_s=1, until_empty=True)

        assert result == neumann.WorkResult(done=2)

    simulate(script)
