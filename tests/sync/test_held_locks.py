"""A sync call that waits for a change, a job or a lock raises LockLost once its thread has lost a lock.

Bug: such a call continued after an outage, beside the lock's next holder. `lose` deletes the row of a lock,
which its next renewal notices.
"""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann.sync
from neumann.errors import BadInput, LockLost, Unavailable
from tests.embedded.driving import run_program
from tests.support.polling import wait_until

WAITS = {
    "watch": lambda db: next(db.watch("orders")),
    "take": lambda db: db.queue("mail").take().__enter__(),
    "work": lambda db: db.queue("mail").work(print),
    "lock": lambda db: db.lock("taken").__enter__(),
    "lead": lambda db: db.lead("taken", print),
}


@pytest.fixture
def db(tmp_path):
    """A store in which the lock `taken` never becomes free."""
    with neumann.sync.open(tmp_path / "data") as db:
        db.put("locks", "taken", "by another program")
        yield db


def lose(db, held):
    db.delete("locks", held.name)


def error_in_block(db, block, ttl=1):
    """Run `block(held)` under a lock, and return the LockLost that it raised, not that of the block's end."""
    errors = []
    with pytest.raises(LockLost), db.lock("mailer", ttl=ttl) as held:
        try:
            block(held)
        except LockLost as error:
            errors.append(error)
    (error,) = errors
    return error


@pytest.mark.parametrize("call", WAITS)
def test_a_wait_ends_when_the_lock_is_lost(db, call):
    def wait(held):
        lose(db, held)
        WAITS[call](db)

    assert error_in_block(db, wait).detail["name"] == "mailer"


def test_the_lock_may_belong_to_another_store(db, tmp_path):
    with neumann.sync.open(tmp_path / "other") as other:

        def wait(held):
            lose(db, held)
            WAITS["watch"](other)

        assert error_in_block(db, wait).detail["name"] == "mailer"


def test_neither_a_change_nor_a_job_is_delivered_after_the_loss(db):
    changes = db.watch("orders")
    db.put("orders", "1", "new")
    db.queue("mail").put("hello")

    def receive(held):
        lose(db, held)
        wait_until(lambda: held.is_lost, "the lock is lost")
        with pytest.raises(LockLost):
            WAITS["take"](db)
        next(changes)

    error_in_block(db, receive)

    with db.queue("mail").take(wait_s=0) as job:
        assert job.attempts == 1
    with pytest.raises(BadInput):  # It must not end silently, nor repeat what the next holder has handled.
        next(changes)


def test_a_worker_completes_its_running_job_before_it_raises(db):
    queue = db.queue("mail")
    queue.put("hello")

    def work(held):
        def handle(_job):
            lose(db, held)
            wait_until(lambda: held.is_lost, "the lock is lost")

        queue.work(handle)

    error_in_block(db, work, ttl=6)  # A stall must not end the lock before the job has begun.

    assert queue.counts()[:4] == (0, 0, 0, 0)


def test_lead_calls_its_function_again_after_its_watch_has_raised(db):
    turns = []

    def follow(held):
        turns.append(held.number)
        changes = db.watch("orders")
        if len(turns) == 1:
            lose(db, held)
        else:
            db.put("orders", "1", "new")
        return next(changes).key

    assert db.lead("mailer", follow, ttl=1) == "1"
    assert len(turns) >= 2


def test_the_watches_of_other_threads_and_of_later_code_continue(db):
    of_other_thread, of_later_code = db.watch("orders"), db.watch("orders")

    with ThreadPoolExecutor(1) as pool:
        with pytest.raises(LockLost), db.lock("mailer", ttl=1) as held:
            waiting = pool.submit(next, of_other_thread)
            lose(db, held)
            wait_until(lambda: held.is_lost, "the lock is lost")
        db.put("orders", "1", "new")

        assert waiting.result().key == "1"
    assert next(of_later_code).key == "1"


def test_closing_the_store_is_not_reported_as_a_lost_lock(db):
    changes = db.watch("orders")
    closing = threading.Timer(0.05, db.close)

    with pytest.raises(Unavailable), db.lock("mailer", ttl=60):
        closing.start()
        next(changes)
    closing.join()


FORK_UNDER_A_LOCK = """
import os, sys
import neumann.sync

with neumann.sync.open(sys.argv[1], shared=True) as db, db.lock("mailer", ttl=60):
    db.queue("mail").put("hello")
    if not (child := os.fork()):
        db.queue("mail").work(lambda job: print(job.value, flush=True), until_empty=True)
        os._exit(0)
    os.waitpid(child, 0)
"""


@pytest.mark.integration
def test_a_forked_child_has_not_lost_the_lock_of_its_parent(tmp_path):
    assert run_program(FORK_UNDER_A_LOCK, tmp_path).stdout == "hello\n"
