"""`db.lead(name, work)` runs `work(held)` while it holds a lock, and runs it again if the lock was lost.

A lock is a row in the table "locks", so a test takes it away by deleting that row. `held.number` grows with
each acquisition, and `held.check` makes a batch fail once the lock is lost. The last test closes a sync watch
from another thread.
"""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann
import neumann.sync
from neumann import Put
from neumann.errors import LockLost, Unavailable
from tests.client.intercepting import notice_lock_waiter


@pytest.fixture(scope="module", params=[False, True], ids=["in-process", "shared"])
def db(request, tmp_path_factory):
    with neumann.sync.open(tmp_path_factory.mktemp("db"), shared=request.param) as store:
        yield store


async def test_another_instance_leads_when_the_leader_fails(tmp_path, monkeypatch):
    is_waiting = notice_lock_waiter(monkeypatch)
    started = asyncio.Queue()
    failing = asyncio.Event()

    async def first(held):
        started.put_nowait(held)
        await failing.wait()
        raise KeyError

    async def second(held):
        return held

    async with neumann.open(tmp_path) as db:
        # The first instance leads, and the second waits in the lock's line.
        leader = asyncio.create_task(db.lead("boss", first))
        held = await started.get()
        follower = asyncio.create_task(db.lead("boss", second))
        while not is_waiting.is_set():
            await asyncio.sleep(0.01)
        assert not follower.done()
        assert not held.is_lost

        failing.set()
        with pytest.raises(KeyError):
            await leader
        assert (await follower).number > held.number
        assert held.is_lost


@pytest.mark.integration
async def test_a_leader_is_cancelled_or_fenced_and_leads_again(tmp_path):
    """The first turn loses the lock while it waits, and the second while it writes. A later one succeeds."""
    turns = []

    async def work(held):
        turns.append(held.number)
        if len(turns) < 3:
            await db.delete("locks", "boss")
        if len(turns) == 1:
            await asyncio.Event().wait()
        return await db.batch([held.check, Put("t", "turn", held.number)])

    async with neumann.open(tmp_path) as db:
        await db.lead("boss", work, ttl=3)

        assert len(turns) >= 3
        assert (await db.get("t", "turn")).value == turns[-1]
        assert not asyncio.current_task().cancelling()


@pytest.mark.parametrize("shared", [False, True])
async def test_a_store_that_is_not_open_does_not_wait_to_lead(tmp_path, shared):
    with pytest.raises(Unavailable):
        await asyncio.wait_for(neumann.open(tmp_path, shared=shared).lead("boss", asyncio.sleep), 30)


@pytest.mark.integration
def test_a_sync_leader_stops_its_loop_and_leads_again(db):
    turns = []

    def work(held):
        turns.append(threading.current_thread())
        if len(turns) == 1:
            db.delete("locks", "boss")
            while not held.is_lost:
                time.sleep(0.01)
        return len(turns)

    assert db.lead("boss", work, ttl=2) >= 2
    assert set(turns) == {threading.current_thread()}


async def test_a_lease_is_lost_while_the_event_loop_is_blocked(tmp_path):
    async with neumann.open(tmp_path) as db:
        with pytest.raises(LockLost):
            async with db.lock("blocked", ttl=1) as held:
                while not held.is_lost:
                    time.sleep(0.01)
                time.sleep(0.01)


def test_another_thread_closes_a_waiting_watch(db):
    changes = db.watch("watched")
    seen = threading.Semaphore(0)

    def collect_keys():
        keys = []
        for change in changes:
            seen.release()
            keys.append(change.key)
        return keys

    with ThreadPoolExecutor(1) as thread:
        collecting = thread.submit(collect_keys)
        db.put("watched", "a", 1)

        seen.acquire()
        db.index()
        changes.close()
        assert collecting.result(timeout=30) == ["a"]

    # A closed watch yields nothing more, and can be closed again.
    db.put("watched", "b", 1)
    changes.close()
    assert list(changes) == []
