"""`queue.work(handler)` and `queue.take()` during shutdowns, outages and lapsed leases.

A worker renews a lease on its job, which is delivered again if the lease lapses. Jobs are rows, so an empty
`db.tables()` shows that all are completed. `simulate(script)` runs `script(db, queue)` on a simulated cluster
with a virtual clock, where the client can be made to lose responses.
"""

import asyncio
import logging
import subprocess
import sys
from contextlib import suppress

import pytest

import neumann
import neumann.sync
from neumann.client.queues.delivery import Delivery
from neumann.errors import Forbidden, LockLost, QueueTimeout, Unavailable
from tests.client.queues.simulating import simulate


def cut_off_client(db):
    """Separate the simulated client from all nodes, until `db.world.network.heal()`."""
    db.world.network.isolate(db.name, [machine.name for machine in db.world.machines])


@pytest.mark.integration
@pytest.mark.parametrize("ending", ["stop", "cancel", "cancel twice"])
@pytest.mark.parametrize(
    "suppressed", [(), (asyncio.CancelledError,)], ids=["cancellable", "ignores cancellation"]
)
def test_a_job_that_outlasts_the_grace_period_keeps_its_attempts_and_goes_last(ending, suppressed):
    async def sleep(job):
        with suppress(*suppressed):
            await asyncio.sleep(job.value)

    async def script(db, queue):
        # Each job's value is its duration. The worker starts the first two, and the third waits.
        for seconds in (1, 600, 0):
            await queue.put(seconds)
        stop = asyncio.Event()
        grace_s = 600 if ending == "cancel twice" else 1
        worker = asyncio.create_task(
            queue.work(sleep, concurrency=2, grace_s=grace_s, stop=stop, attempts_max=1)
        )
        await asyncio.sleep(0.5)

        if ending == "stop":
            stop.set()
        else:
            worker.cancel()
        if ending == "cancel twice":
            await asyncio.sleep(1)
            worker.cancel()
        await asyncio.wait([worker])
        if ending == "stop":
            assert worker.result() == neumann.WorkResult(done=1)
        else:
            assert worker.cancelled()

        # The short job was completed. The long one is now last, and has not used its only attempt.
        for seconds in (0, 600):
            async with queue.take(wait_s=0) as job:
                assert (job.value, job.attempts) == (seconds, 1)
        assert await db.tables() == []

    simulate(script)


@pytest.mark.integration
def test_work_outlasts_an_outage_and_ends_on_a_permanent_error():
    async def script(db, queue):
        handled = asyncio.Queue()
        job_id = await queue.put(1)

        cut_off_client(db)
        worker = asyncio.create_task(queue.work(handled.put))
        await asyncio.sleep(12)
        db.world.network.heal()
        assert (await handled.get()).id == job_id

        db.refusal = Forbidden("the token was revoked")
        with pytest.raises(Forbidden):
            await worker

    simulate(script)


@pytest.mark.integration
@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_lapsed_lease_completes_no_job_although_its_row_exists(in_transaction):
    async def script(db, queue):
        async def complete(tx):
            tx.complete(job)

        job_id = await queue.put(1)

        with pytest.raises(LockLost):
            async with queue.take(lease_s=3, backoff_s=0) as job:
                # The renewals take effect, but the client does not learn that before its lease ends.
                db.loses_responses = True
                await asyncio.sleep(3.1)
                db.loses_responses = False
                assert job.is_lost
                assert await db.count("neumann_jobs_leases") == 1
                if in_transaction:
                    await db.transact(complete)

        async with queue.take(wait_s=10) as again:
            assert (again.id, again.attempts) == (job_id, 2)

    simulate(script)


@pytest.mark.integration
def test_a_block_that_never_saw_its_lease_lapse_completes_its_job():
    async def script(db, queue):
        await queue.put(1)
        async with queue.take(lease_s=3):
            db.loses_responses = True
            await asyncio.sleep(3.1)
            db.loses_responses = False
        assert await db.tables() == []

    simulate(script)


@pytest.mark.integration
def test_a_job_whose_handler_returns_during_an_outage_is_completed_afterwards():
    async def script(db, queue):
        async def handle(job):
            db.world.network.isolate(db.name, [machine.name for machine in db.world.machines])

        await queue.put(1)
        stop = asyncio.Event()

        worker = asyncio.create_task(queue.work(handle, stop=stop))
        await asyncio.sleep(8)
        db.world.network.heal()
        await asyncio.sleep(6)
        stop.set()
        await worker
        assert await db.tables() == []

    simulate(script)


@pytest.mark.integration
def test_until_empty_keeps_its_concurrency_and_takes_no_outage_for_an_empty_queue():
    async def script(db, queue):
        async def handle(job):
            if job.value == "parent":
                await asyncio.sleep(1)  # The other slots have found the queue empty by then.
                await queue.put("child")
                await queue.put("child")
            # This passes only if the parent and both children run at the same time.
            await together.wait()

        together = asyncio.Barrier(3)
        await queue.put("parent")

        cut_off_client(db)
        db.world.loop.call_later(8, db.world.network.heal)
        await queue.work(handle, concurrency=3, until_empty=True)
        assert await db.tables() == []

    simulate(script)


def test_a_malformed_job_can_be_listed_and_cancelled():
    async def script(db, queue):
        await db.put("neumann_jobs_due", neumann.key("q", 1, "malformed"), 7)
        job_id = await queue.put(1)
        listed = [(job.id, job.value, bool(job.error)) async for job in queue.jobs("waiting")]

        assert listed == [("malformed", 7, True), (job_id, 1, False)]
        assert await queue.cancel("malformed")

    simulate(script)


def test_the_last_attempt_of_a_dead_worker_is_logged(caplog, monkeypatch):
    # The simulation keeps log records from the root logger.
    monkeypatch.setattr(logging.getLogger("neumann.client.queue"), "handlers", [caplog.handler])

    async def script(db, queue):
        job_id = await queue.put(1)
        job = await Delivery(db.transport, "q", lease_s=1, wait_s=None, attempts_max=1, backoff_s=0).begin()
        job.claim.lease.stop()  # The worker dies.

        with pytest.raises(QueueTimeout):
            async with queue.take(wait_s=3):
                pass
        assert [record.levelname for record in caplog.records if job_id in record.getMessage()] == ["WARNING"]

    simulate(script)


def test_a_duplicate_does_not_prolong_a_unique_key():
    async def script(db, queue):
        first = await queue.put(1, unique="key", unique_s=2)
        await asyncio.sleep(1.5)
        assert await queue.put(2, unique="key") == first
        await asyncio.sleep(1.5)
        assert await queue.put(3, unique="key") != first

    simulate(script)


def test_a_unique_key_lasts_until_its_job_is_due():
    """Bug: the key expired after `unique_s`, so a second job was added beside the delayed one."""

    async def script(db, queue):
        first = await queue.put(1, delay_s=4, unique="key", unique_s=1)
        await asyncio.sleep(3.5)
        assert await queue.put(2, unique="key") == first
        await asyncio.sleep(1.5)
        assert await queue.put(3, unique="key") != first

    simulate(script)


async def test_the_coroutine_of_a_lambda_runs_and_its_own_cancellation_is_a_failure(tmp_path):
    stop = asyncio.Event()

    async def handle(attempts):
        if attempts == 1:
            raise asyncio.CancelledError
        stop.set()

    async with neumann.open(tmp_path) as db, asyncio.timeout(60):
        await db.queue("q").put(1)
        await db.queue("q").work(lambda job: handle(job.attempts), stop=stop, backoff_s=0)
        assert await db.tables() == []


async def test_close_returns_the_job_of_an_async_handler(tmp_path):
    running = asyncio.Event()

    async def handle(job):
        running.set()
        await asyncio.Event().wait()

    async with neumann.open(tmp_path) as db:
        await db.queue("q").put(1)
        worker = asyncio.create_task(db.queue("q").work(handle, lease_s=600))
        await running.wait()

    with pytest.raises(Unavailable):
        await worker

    async with neumann.open(tmp_path) as db, db.queue("q").take(wait_s=0) as job:
        assert job.attempts == 1


async def test_a_handler_may_close_the_store(tmp_path):
    closed = asyncio.Event()

    async def handle(job):
        await db.close()
        closed.set()

    async with neumann.open(tmp_path) as db, asyncio.timeout(60):
        await db.queue("q").put(1)
        with pytest.raises(Unavailable):
            await db.queue("q").work(handle)
        await closed.wait()


def test_the_exit_of_a_handler_ends_work_and_leaves_the_store_usable(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        db.queue("q").put(1)
        with pytest.raises(SystemExit):
            db.queue("q").work(sys.exit, attempts_max=1)
        assert len(list(db.queue("q").failed())) == 1


# The handler sends SIGINT to the main thread, and writes its row a little later.
INTERRUPTED_WORKER = """
import signal, sys, threading, time, neumann.sync
def handle(job):
    time.sleep(0.1)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    time.sleep(0.3)
    db.put("done", "job", True)
signal.signal(signal.SIGINT, signal.default_int_handler)
with neumann.sync.open(sys.argv[1]) as db:
    db.queue("q").put(1)
    try:
        db.queue("q").work(handle)
    except KeyboardInterrupt:
        print(*db.tables())
"""


@pytest.mark.integration
def test_ctrl_c_waits_for_the_running_job(tmp_path):
    output = subprocess.check_output(
        [sys.executable, "-c", INTERRUPTED_WORKER, tmp_path], text=True, timeout=120
    )
    assert output.split() == ["done"]
