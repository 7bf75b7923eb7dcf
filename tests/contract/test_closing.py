"""`close` ends the calls of its handle, stops the renewal of its leases, and sets their `is_lost`.

Each test runs on every kind of store (see conftest.py). `open_handle()` opens a handle that the test may
close, and `name` is a name that no other test uses. `in_background` starts a call in a thread and returns its
Future.
"""

from contextlib import ExitStack

import pytest

from neumann.errors import LockLost, Unavailable
from tests.client.intercepting import notice_lock_waiter
from tests.contract import covers
from tests.contract.background import WAIT_S, in_background
from tests.support.polling import wait_until


def enter_and_leave(block):
    with block:
        pass


@covers("Store.close")
def test_only_an_async_client_reopens_at_its_next_call(open_handle, variant, db, name):
    handle = open_handle()
    handle.put(name, "k", 1)
    for _ in range(3):  # A cached row must not be served after `close` either.
        handle.get(name, "k")

    handle.close()
    handle.close()

    if variant == ("remote", "async"):
        assert handle.get(name, "k").value == 1
    else:
        for call in (
            lambda: handle.get(name, "k"),
            lambda: handle.get_many(name, ["k"]),
            lambda: handle.transact(lambda tx: tx.get(name, "k")),
            lambda: handle.put(name, "k", 2),
        ):
            with pytest.raises(Unavailable):
                call()

    assert open_handle().get(name, "k").value == 1
    db.ready()


def test_close_ends_a_watch(open_handle, name):
    handle = open_handle()

    # At the close, one watch waits inside `next`, and the other is between two changes.
    waiting = handle.watch(name)
    suspended = handle.watch(name)
    seen = []
    outcome = in_background(lambda: seen.extend(waiting))
    handle.put(name, "k", 1)
    next(suspended)
    wait_until(lambda: seen, "the watch runs")

    handle.close()

    assert isinstance(outcome.exception(WAIT_S), Unavailable)
    assert isinstance(in_background(lambda: next(suspended)).exception(WAIT_S), Unavailable)


def test_close_ends_the_wait_for_a_job(open_handle, name):
    handle = open_handle()
    outcome = in_background(lambda: enter_and_leave(handle.queue(name).take()))
    with pytest.raises(TimeoutError):
        outcome.result(0.3)  # A waiting worker writes nothing that would show that it has started.

    handle.close()
    queue = open_handle().queue(name)
    queue.put("work")

    assert isinstance(outcome.exception(WAIT_S), Unavailable)
    with queue.take(wait_s=WAIT_S) as job:
        assert job.attempts == 1  # The closed worker has not taken it.


@pytest.mark.parametrize("method", ["lock", "lead"])
def test_close_ends_the_wait_for_a_lock(open_handle, name, method, monkeypatch):
    handle = open_handle()
    handle.put("locks", name, "another holder")
    is_waiting = notice_lock_waiter(monkeypatch)
    calls = {"lock": lambda: enter_and_leave(handle.lock(name)), "lead": lambda: handle.lead(name, id)}

    outcome = in_background(calls[method])
    wait_until(is_waiting.is_set, "the call waits for the lock")

    handle.close()
    assert isinstance(outcome.exception(WAIT_S), Unavailable)


def test_the_leases_of_a_closed_handle_expire_while_their_blocks_run(open_handle, name):
    handle = open_handle()
    handle.queue(name).put("work")
    blocks = ExitStack()
    job = blocks.enter_context(handle.queue(name).take(lease_s=1, backoff_s=0))
    held = blocks.enter_context(handle.lock(name, ttl=1))

    handle.close()

    assert held.is_lost
    assert job.is_lost

    # Another handle gets both, although the blocks of the first one are still open.
    other = open_handle()
    with other.lock(name, wait_s=WAIT_S), other.queue(name).take(wait_s=WAIT_S) as again:
        assert again.id == job.id
        assert again.attempts > job.attempts
        with pytest.raises((LockLost, Unavailable)):
            blocks.close()


def test_close_ends_a_leader(open_handle, name):
    handle = open_handle()
    held_locks = []

    def work(held):
        held_locks.append(held)
        wait_until(lambda: held.is_lost, "the lock is lost")

    outcome = in_background(lambda: handle.lead(name, work, ttl=600))
    wait_until(lambda: held_locks, "it leads")

    handle.close()

    assert held_locks[0].is_lost
    assert isinstance(outcome.exception(WAIT_S), Unavailable)
    assert len(held_locks) == 1


def test_close_leaves_the_leases_of_other_handles(open_handle, db, name):
    db.queue(name).put("work")
    with db.lock(name) as held, db.queue(name).take() as job:
        open_handle().close()
        assert not held.is_lost
        assert not job.is_lost
