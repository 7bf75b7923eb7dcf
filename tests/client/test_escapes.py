"""A call of the store itself inside one of its transactions is refused.

Such a call (`db.put` in place of `tx.put`) would escape the transaction: it is not a part of the commit.
Bug: it took effect, with a warning, or from a child task without one.
"""

import asyncio
import contextvars
import inspect
import logging
import signal
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import neumann
import neumann.sync
from neumann.errors import BadInput, Paused


@dataclass
class Account:
    credit: int


CALLS = [
    lambda db: db.put("t", "a", {"credit": 1}),
    lambda db: db.get("t", "a"),
    lambda db: db.get_many("t", ["a"]),
    lambda db: db.scan("t"),
    lambda db: db.find("t"),
    lambda db: db.count("t"),
    lambda db: db.query("SELECT 1"),
    lambda db: db.table("t", Account).update("a", lambda old: old),
    lambda db: db.table("t", Account).find(),
    lambda db: db.table("t", Account).count(),
    lambda db: db.increment("t", "n"),
    lambda db: db.batch([neumann.Delete("t", "n")]),
    lambda db: db.delete("t", "a"),
    lambda db: db.delete_all("t"),
    lambda db: db.put_many("t", {"a": 1}),
    lambda db: db.update_all("t", lambda old: old),
    lambda db: db.expires_in("t", "a"),
    lambda db: db.drop_table("t"),
    lambda db: db.queue("q").put(1),
    lambda db: db.queue("idle").work(print, until_empty=True),
    lambda db: db.watch("t"),
    lambda db: db.transact(lambda tx: tx.get("t", "a")),
]


def enter_lock(db):
    with db.lock("l"):
        pass


def take_job(db):
    with db.queue("q").take(wait_s=0):
        pass


async def enter_async_lock(db):
    async with db.lock("l"):
        pass


async def take_async_job(db):
    async with db.queue("q").take(wait_s=0):
        pass


def test_each_sync_call_is_refused(tmp_path):
    def escape(tx):
        for call in (*CALLS, enter_lock, take_job):
            with pytest.raises(BadInput) as raised:
                call(other_handle)
            assert raised.value.detail == {"reason": "in_transaction"}

    with neumann.sync.open(tmp_path) as db, neumann.sync.open(tmp_path) as other_handle:
        db.transact(escape)
        assert db.tables() == []


@pytest.mark.parametrize("in_child_task", [False, True])
async def test_each_async_call_is_refused(tmp_path, in_child_task):
    async def run(call):
        result = call(db)
        if inspect.isawaitable(result):
            await result

    async def escape(tx):
        for call in (*CALLS, enter_async_lock, take_async_job):
            with pytest.raises(BadInput) as raised:
                await (asyncio.create_task(run(call)) if in_child_task else run(call))
            assert raised.value.detail == {"reason": "in_transaction"}

    async with neumann.open(tmp_path) as db:
        await db.transact(escape)
        assert await db.tables() == []


def test_a_thread_with_the_context_of_the_function_is_refused(tmp_path):
    with neumann.sync.open(tmp_path) as db, ThreadPoolExecutor() as pool:
        with pytest.raises(BadInput):
            db.transact(lambda tx: pool.submit(contextvars.copy_context().run, db.put, "t", "a", 1).result())

        assert db.get("t", "a") is None


async def test_other_tasks_other_stores_and_renewals_are_not_refused(tmp_path):
    has_begun = asyncio.Event()
    has_ended = asyncio.Event()

    async def put_after(event, key):
        await event.wait()
        await db.put("t", key, 1)

    async def work(tx):
        has_begun.set()
        await unrelated
        await other.put("t", "other", 1)
        await asyncio.gather(*(tx.increment("t", "n") for _ in range(3)))
        await asyncio.sleep(1.2)  # long enough for a renewal of the lock
        return asyncio.create_task(put_after(has_ended, "later"))

    async with neumann.open(tmp_path / "a") as db, neumann.open(tmp_path / "b") as other:
        unrelated = asyncio.create_task(put_after(has_begun, "unrelated"))
        async with db.lock("renewed", ttl=3) as held:
            later = await db.transact(work, held=held)
        has_ended.set()
        await later

        assert {row.key: row.value async for row in db.scan("t")} == {"later": 1, "n": 3, "unrelated": 1}


def logger_with(handler):
    """Return a logger outside the global tree, so that no other test meets its handler."""
    logger = logging.Logger("audit")
    logger.addHandler(handler)
    return logger


def test_a_log_handler_and_a_signal_handler_may_call_the_store(tmp_path):
    class Audit(logging.Handler):
        def emit(self, record):
            db.put("t", "log", record.getMessage())

    def work(tx):
        logger_with(Audit()).warning("charged")
        signal.raise_signal(signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, lambda *_: db.put("t", "signal", 1))
    try:
        with neumann.sync.open(tmp_path) as db:
            db.transact(work)
            assert [row.key for row in db.scan("t")] == ["log", "signal"]
    finally:
        signal.signal(signal.SIGUSR1, previous)


async def test_a_log_handler_may_write_from_a_task(tmp_path):
    class Audit(logging.Handler):
        def emit(self, record):
            self.writing = asyncio.create_task(self.write(record.getMessage()))

        async def write(self, message):
            await db.put("t", "log", message)

    async def work(tx):
        audit = Audit()
        logger_with(audit).warning("charged")
        await audit.writing

    async with neumann.open(tmp_path) as db:
        await db.transact(work)
        assert (await db.get("t", "log")).value == "charged"


def test_the_transaction_of_a_log_handler_is_checked_too(tmp_path):
    class Audit(logging.Handler):
        def emit(self, record):
            db.transact(lambda tx: db.put("t", "log", 1))

    with neumann.sync.open(tmp_path) as db, pytest.raises(BadInput):
        logger_with(Audit()).warning("charged")


async def test_a_refused_commit_does_not_deny_other_effects(tmp_path):
    """The function has written to another store, so the error must not claim that nothing was written."""

    async def charge(tx):
        await other.increment("t", "charges")
        await db.transport.node.pause_writes()
        tx.put("t", "order", 1)

    async with neumann.open(tmp_path / "a") as db, neumann.open(tmp_path / "b") as other:
        with pytest.raises(Paused) as raised:
            await db.transact(charge)

    assert "nothing was written" not in str(raised.value)
