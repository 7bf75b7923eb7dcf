"""A call of the store itself inside one of its transactions is logged, with the caller's file and line.

Such a call (`db.put` in place of `tx.put`) escapes the transaction: it is not a part of the commit.
"""

import asyncio
import contextvars
import inspect
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import neumann
import neumann.sync
from neumann.errors import Paused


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
    lambda db: db.queue("q").put(1),
    lambda db: db.queue("idle").work(print, until_empty=True),
    lambda db: db.watch("t"),
    lambda db: db.transact(lambda tx: tx.get("t", "a")),
]


def reported_locations(caplog):
    """Return the (file, line) of each call that the client has logged."""
    return [record.args for record in caplog.records if record.name == "neumann.client"]


def test_each_sync_call_is_reported_once_with_its_line(tmp_path, caplog):
    with neumann.sync.open(tmp_path) as db, neumann.sync.open(tmp_path) as other_handle:
        db.transact(lambda tx: [call(other_handle) for call in 2 * CALLS])  # each call twice

    assert reported_locations(caplog) == [(__file__, call.__code__.co_firstlineno) for call in CALLS]


@pytest.mark.parametrize("call", CALLS)
async def test_each_async_call_is_reported_once(tmp_path, caplog, call):
    async def escape(tx):
        result = call(db)
        if inspect.isawaitable(result):
            await result

    async with neumann.open(tmp_path) as db:
        await db.put("t", "a", {"credit": 1})
        await db.transact(escape)
        await db.transact(escape)

    assert [file for file, _ in reported_locations(caplog)] == [__file__]


def test_a_sync_block_that_ends_before_the_commit_is_reported(tmp_path, caplog):
    def escape(tx):
        with db.lock("l"):
            pass
        with db.queue("q").take():
            pass

    with neumann.sync.open(tmp_path) as db:
        db.queue("q").put(1)
        db.transact(escape)

    # The two `with` statements are 1 and 3 lines below `def escape`.
    assert reported_locations(caplog) == [
        (__file__, escape.__code__.co_firstlineno + line) for line in (1, 3)
    ]


async def test_an_async_block_that_ends_before_the_commit_is_reported(tmp_path, caplog):
    async def escape(tx):
        async with db.lock("l"):
            pass
        async with db.queue("q").take():
            pass

    async with neumann.open(tmp_path) as db:
        await db.queue("q").put(1)
        await db.transact(escape)

    # The two `async with` statements are 1 and 3 lines below `def escape`.
    assert reported_locations(caplog) == [
        (__file__, escape.__code__.co_firstlineno + line) for line in (1, 3)
    ]


async def test_other_tasks_other_stores_and_renewals_are_not_reported(tmp_path, caplog):
    async def work(tx):
        await asyncio.gather(*(tx.increment("t", "n") for _ in range(3)))
        await asyncio.create_task(db.put("t", "task", 1))
        await other.put("t", "other", 1)
        await asyncio.sleep(1.2)  # long enough for a renewal of the lock

    async with neumann.open(tmp_path / "a") as db, neumann.open(tmp_path / "b") as other:
        async with db.lock("renewed", ttl=3) as held:
            await db.transact(work, held=held)
        assert (await db.get("t", "n")).value == 3

    assert reported_locations(caplog) == []


def test_another_thread_is_not_reported(tmp_path, caplog):
    with neumann.sync.open(tmp_path) as db, ThreadPoolExecutor() as pool:
        db.transact(lambda tx: pool.submit(contextvars.copy_context().run, db.put, "t", "a", 1).result())
        with pytest.raises(ZeroDivisionError):
            db.transact(lambda tx: 1 / 0)
        assert db.get("t", "a").value == 1

    assert reported_locations(caplog) == []


async def test_a_refused_commit_does_not_deny_the_direct_writes(tmp_path):
    """The increment took effect outside the transaction, so the error must not claim that nothing did."""

    async def charge(tx):
        await db.increment("t", "charges")
        await db.transport.node.pause_writes()
        tx.put("t", "order", 1)

    async with neumann.open(tmp_path) as db:
        with pytest.raises(Paused) as raised:
            await db.transact(charge)

    assert "nothing was written" not in str(raised.value)
