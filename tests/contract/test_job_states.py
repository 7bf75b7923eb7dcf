"""Counting, listing and cancelling the jobs of a queue. A job is waiting, delayed, running or failed.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from neumann import JobCounts, key
from neumann.client.reads import PAGE_ROWS
from neumann.errors import BadInput, LockLost, QueueTimeout
from neumann.format.job_rows import LEASES
from neumann.format.job_states import STATES
from tests.contract import covers

EMPTY = JobCounts(waiting=0, delayed=0, running=0, failed=0, oldest_waiting_s=0)


def ids_by_state(queue):
    """Return the job ids of each state that has jobs, and check that `counts` agrees."""
    listed = {state: [job.id for job in queue.jobs(state)] for state in STATES}
    counts = queue.counts()
    for state, ids in listed.items():
        assert getattr(counts, state) == len(ids)
    assert (counts.oldest_waiting_s > 0) == (counts.waiting > 0)
    return {state: ids for state, ids in listed.items() if ids}


@covers("Queue.counts", "Queue.jobs", "Queue.cancel")
def test_each_job_has_one_state_and_only_a_running_one_cannot_be_cancelled(db, name):
    queue = db.queue(name)
    in_other_queue = db.queue(name + "2").put(0)
    assert queue.counts() == EMPTY

    # Bring one job into each state.
    failed = queue.put(1)
    with pytest.raises(KeyError), queue.take(attempts_max=1):
        raise KeyError
    running = queue.put(2)
    waiting = queue.put("large" * 1000)
    delayed = queue.put(4, delay_s=3600)
    with queue.take():
        expected = {"waiting": [waiting], "delayed": [delayed], "running": [running], "failed": [failed]}
        assert ids_by_state(queue) == expected
        assert [(job.value, job.attempts) for job in queue.jobs("running")] == [(2, 1)]

        # Neither a running job nor an id that is not a job of this queue can be cancelled.
        for job_id in (running, in_other_queue, waiting[1:], "timer", ""):
            assert queue.cancel(job_id) is False

        for job_id in (waiting, delayed, failed):
            assert queue.cancel(job_id) is True
            assert queue.cancel(job_id) is False
        assert ids_by_state(queue) == {"running": [running]}
    assert queue.counts() == EMPTY


def test_a_job_without_a_lease_is_waiting(db, name):
    queue = db.queue(name)
    job_id = queue.put(1)

    with pytest.raises(LockLost), queue.take():
        db.delete(LEASES, key(name, job_id))
        assert ids_by_state(queue) == {"waiting": [job_id]}
        assert queue.cancel(job_id)
    assert queue.counts() == EMPTY


@pytest.mark.integration
def test_a_queue_of_several_pages(db, name):
    def put_over_half_a_page(tx):
        return [tx.queue(name).put(number) for number in range(PAGE_ROWS // 2 + 1)]

    ids = db.transact(put_over_half_a_page) + db.transact(put_over_half_a_page)

    assert db.queue(name).cancel(ids.pop())
    assert ids_by_state(db.queue(name)) == {"waiting": ids}


def test_a_job_is_either_cancelled_once_or_delivered(db, name):
    """Two cancellations race with one worker, and exactly one of the three succeeds."""
    queue = db.queue(name)

    def take():
        with suppress(QueueTimeout), queue.take(wait_s=0):
            return True
        return False

    with ThreadPoolExecutor(3) as pool:
        for number in range(5):
            job_id = queue.put(number)
            calls = [pool.submit(queue.cancel, job_id), pool.submit(queue.cancel, job_id), pool.submit(take)]
            assert sum(call.result() for call in calls) == 1


def test_invalid_arguments(db, name):
    with pytest.raises(BadInput):
        list(db.queue(name).jobs("done"))
    with pytest.raises(BadInput):
        db.queue(name).cancel(7)
