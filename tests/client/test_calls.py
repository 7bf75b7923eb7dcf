"""Calls of a store that overlap with `close`, come in bursts, or get a function of the wrong kind.

The fixtures use one shared store, whose node runs in a separate process. `client` is an async connection to
it, and `handle` is a sync one.
"""

import asyncio
from dataclasses import dataclass

import pytest

import neumann
import neumann.sync
from neumann.errors import BadInput, OutcomeUnknown, Unavailable
from tests.support.apps import App


@dataclass
class User:
    name: str


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    """The data directory of a shared store that stays open for this module."""
    path = tmp_path_factory.mktemp("calls")
    with neumann.sync.open(path, shared=True, timeout_s=60):
        yield path


@pytest.fixture
async def client(path):
    async with neumann.connect([f"unix:{path}"], timeout_s=60) as client:
        yield client


@pytest.fixture
def handle(path):
    with neumann.sync.open(path, shared=True, timeout_s=60) as handle:
        yield handle


@pytest.mark.integration
async def test_a_transaction_does_not_commit_after_its_client_was_closed_and_reopened(client):
    async def write(tx):
        tx.put("t", "closed", 1)
        await client.close()
        await client.index()  # Any call reconnects.

    with pytest.raises(Unavailable):
        await client.transact(write)
    assert await client.get("t", "closed") is None


def test_a_transaction_does_not_commit_after_its_handle_was_closed_and_reopened(handle):
    def write(tx):
        tx.put("t", "closed", 1)
        handle.close()
        handle.__enter__()

    with pytest.raises(Unavailable):
        handle.transact(write)
    assert handle.get("t", "closed") is None


@pytest.mark.parametrize("error_class", [KeyboardInterrupt, StopIteration])
def test_an_exception_leaves_a_sync_transaction_unchanged(handle, error_class):
    def write(tx):
        tx.put("t", "raised", tx.get("t", "raised") or 1)
        raise error_class

    with pytest.raises(error_class):
        handle.transact(write)
    assert handle.get("t", "raised") is None


@pytest.mark.integration
def test_both_sides_of_a_fork_inside_a_transaction_commit(path):
    # `App` runs this code in another process, with the store as `db`, and evaluates expressions there.
    program = """
import os
children = []
def count(tx):
    row = tx.get("t", "forked")
    if not children:
        children.append(os.fork())
    tx.put("t", "forked", row.value + 1)
def count_in_both():
    db.put("t", "forked", 0)
    db.transact(count)
    return os.waitpid(children[0], 0)[1] if children[0] else os._exit(0)
"""

    with App(path, before=program, shared=True, timeout_s=60) as app:
        assert app.opened()("count_in_both()") == 0
        assert app("db.get('t', 'forked').value") == 2
        app("db.close()")


async def test_close_tells_each_queued_write_whether_it_was_sent(client):
    await client.put("t", "session", 0)
    writes = {str(number): asyncio.create_task(client.put("queued", str(number), 0)) for number in range(500)}

    await client.close()
    await asyncio.wait(writes.values())

    # Unavailable means that the write was not sent, so no stored row may have that outcome.
    outcomes = {key: type(write.exception()) for key, write in writes.items()}
    assert {Unavailable, OutcomeUnknown} <= set(outcomes.values())
    outcomes_of_stored_rows = [outcomes[row.key] async for row in client.scan("queued")]
    assert Unavailable not in outcomes_of_stored_rows


async def test_a_cancellation_beside_close_stays_a_cancellation(client):
    waiting = asyncio.ensure_future(anext(client.watch("idle")))
    await client.index()

    waiting.cancel()
    await client.close()

    assert waiting.cancelled()


@pytest.mark.integration
async def test_a_burst_of_transactions_waits_in_the_client(client):
    async def scan(tx):
        return [row async for row in tx.scan("empty")]

    assert await asyncio.gather(*(client.transact(scan) for _ in range(1500))) == [[]] * 1500


async def coroutine(_):
    return 1


def generator(_):
    yield 1


@pytest.mark.parametrize("function", [coroutine, generator, None])
def test_the_sync_store_refuses_a_function_of_the_wrong_kind(handle, function):
    for call in (
        lambda: handle.transact(function),
        lambda: handle.lead("kind", function),
        lambda: handle.update("kind", "k", function),
        lambda: handle.table("kind", User).update("k", function),
        lambda: handle.delete_all("kind", progress=coroutine),
    ):
        with pytest.raises(BadInput):
            call()

    assert not {"kind", "locks"} & set(handle.tables())


@pytest.mark.parametrize("function", [id, generator, None])
async def test_the_async_store_refuses_a_function_of_the_wrong_kind(client, function):
    for call in (
        client.transact(function),
        client.lead("kind", function),
        client.update("kind", "k", coroutine),
    ):
        with pytest.raises(BadInput):
            await call

    assert not {"kind", "locks"} & set(await client.tables())


@pytest.mark.parametrize("addresses", [None, [], [7878], b"localhost:7878"])
def test_invalid_addresses_are_refused(addresses):
    with pytest.raises(BadInput):
        neumann.connect(addresses)
