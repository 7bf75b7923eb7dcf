"""Watches, locks, leader election and queues.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies.

A held lock has a `number` that rises with each acquisition, and a `check` that makes a batch fail once the
lock is lost. `KeyError` stands for any error of the application.
"""

import pickle
from contextlib import closing
from itertools import islice

import pytest

import neumann
from neumann import Delete, Put
from neumann.errors import BadInput, ConditionFailed, LockLost, LockTimeout, QueueTimeout
from tests.contract import covers
from tests.support.polling import wait_until


@covers("Store.watch")
def test_a_watch_yields_each_change_in_order_and_resumes(db, name):
    db.put(name, "a/before", 0)

    with closing(db.watch(name, prefix="a/")) as changes:
        revision = db.put(name, "a/1", 1)
        db.batch([Put(name, "b/1", 2), Delete(name, "a/1")])
        put, delete = islice(changes, 2)

    assert (put.key, put.value, put.revision, put.is_delete) == ("a/1", 1, revision, False)
    assert (delete.key, delete.value, delete.is_delete) == ("a/1", None, True)

    # A watch that resumes after the put yields the delete, and nothing once it is closed.
    with closing(db.watch(name, prefix="a/", since=put.since)) as resumed:
        assert next(resumed) == delete
    assert not list(resumed)


def test_a_watch_can_start_with_the_current_rows(db, name):
    db.put(name, "old", 0)
    with closing(db.watch(name, with_rows=True)) as changes:
        assert next(changes).key == "old"
        db.put(name, "new", 1)
        assert next(changes).key == "new"


@covers("Store.lock")
def test_a_lock_excludes_others_until_its_block_ends(db, name):
    with db.lock(name) as first, pytest.raises(LockTimeout), db.lock(name, wait_s=0):
        pass

    # An exception releases the lock too, long before its ttl.
    with pytest.raises(KeyError), db.lock(name, ttl=600, wait_s=0) as second:
        raise KeyError

    with db.lock(name, wait_s=60) as third:
        assert first.number < second.number < third.number
        with pytest.raises(ConditionFailed):
            db.batch([first.check, Put(name, "k", 1)])


def test_the_block_of_a_lost_lock_raises(db, name):
    with pytest.raises(LockLost), db.lock(name):
        db.delete("locks", name)


@covers("Store.lead")
def test_a_leader_holds_the_lock_while_its_function_runs(db, name):
    revision = db.lead(name, lambda held: db.batch([held.check, Put(name, "k", 1)]))

    assert db.get(name, "k").revision == revision
    assert db.get("locks", name) is None


@covers("Store.queue", "Queue.put", "Queue.take")
def test_due_jobs_are_delivered_once_and_in_order(db, name):
    queue = db.queue(name)
    queue.put("later", delay_s=3600)
    ids = [queue.put(number) for number in range(3)]

    for number, job_id in enumerate(ids):
        with queue.take() as job:
            assert (job.id, job.value, job.attempts, job.is_lost) == (job_id, number, 1, False)
        assert job.is_lost

    with pytest.raises(QueueTimeout), queue.take(wait_s=0):
        pass


@covers("Queue.failed", "Queue.retry", "Queue.discard")
def test_a_failed_job_is_kept_until_it_is_retried_or_discarded(db, name):
    queue = db.queue(name)
    retried = queue.put(1)
    discarded = queue.put(2)
    for _ in range(2):
        with pytest.raises(KeyError), queue.take(attempts_max=1):
            raise KeyError

    assert {job.id for job in queue.failed()} == {retried, discarded}

    # A retry resets the attempts, and a discarded job is gone for good.
    queue.retry(retried)
    queue.discard(discarded)
    assert not list(queue.failed())

    with pytest.raises(ConditionFailed):
        queue.retry(discarded)
    with queue.take() as job:
        assert (job.id, job.attempts) == (retried, 1)


@covers("Transaction.queue", "TransactionQueue.put", "Transaction.complete")
def test_transactions_add_and_complete_jobs(db, name):
    job_id = db.transact(lambda tx: tx.queue(name).put("work"))

    def finish(tx):
        tx.put(name, job.id, job.value)
        tx.complete(job)

    # The transaction has completed the job, so the later exception does not deliver it again.
    with pytest.raises(KeyError), db.queue(name).take(backoff_s=0) as job:
        db.transact(finish)
        raise KeyError
    assert db.get(name, job_id).value == "work"
    with pytest.raises(QueueTimeout), db.queue(name).take(wait_s=0):
        pass

    # A job cannot be completed twice.
    with pytest.raises(LockLost):
        db.transact(finish)


def test_other_errors_end_lead(db):
    with pytest.raises(ConditionFailed):
        db.lead("failing", lambda held: db.batch([held.check, Put("t", "k", 1, if_revision=1)]))
    with pytest.raises(BadInput):
        db.lead("failing", id, ttl=0)
    wait_until(lambda: db.get("locks", "failing") is None, "the lock is released")


def test_held_is_still_a_pair(db):
    """`Held` unpacks, compares and pickles as (name, number). A copy does not hold the lock."""
    with db.lock("pair") as held:
        name, number = held
        copy = pickle.loads(pickle.dumps(held))

        assert held == copy == neumann.Held(name, number)
        assert repr(held) == repr(copy)
        assert not held.is_lost
        assert copy.is_lost
    assert held.is_lost
