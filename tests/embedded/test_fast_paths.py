"""The shortcuts of an in-process store give up neither linearizability nor the event loop."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann
import neumann.sync
from neumann import Put
from neumann.env import io_thread
from neumann.env.loop_thread import LoopThread
from neumann.errors import (
    BackPressure,
    BadInput,
    ConditionFailed,
    NeumannError,
    OutcomeUnknown,
    Paused,
    TooLarge,
)
from neumann.node.direct import read_now
from neumann.node.replica import applier
from neumann.raft import Raft, invariants
from neumann.storage.store.store import COLD

pytestmark = pytest.mark.integration


async def test_another_thread_never_sees_rows_of_a_frame_that_is_being_applied(tmp_path, monkeypatch):
    seen, apply_data = [], applier.apply_data

    def observed(*arguments):
        result = apply_data(*arguments)
        seen.extend(read_now(db.node.replica, f"t\0{key}", may_block=True) for key in ("new", "gone", "old"))
        return result

    async with neumann.open(tmp_path) as db:
        await db.batch([Put("t", "gone", 1), Put("t", "old", 1)])
        old = await db.get("t", "old")
        monkeypatch.setattr(applier, "apply_data", observed)
        await db.batch([Put("t", "new", 1), neumann.Delete("t", "gone")])
    assert seen[:2] == [COLD, COLD]
    assert seen[2][1] == old.revision


def test_a_read_in_another_thread_sees_every_acknowledged_write(tmp_path):
    acknowledged, stale, reads = [0], [], []

    def read():
        while (least := acknowledged[0]) is not None:
            first, second = (db.get("t", key).value for key in "ab")
            reads.append(first)
            if not least <= first <= second:
                stale.append((least, first, second))
            time.sleep(0)

    with neumann.sync.open(tmp_path, interval_entries=50) as db:
        db.batch([Put("t", "a", 0), Put("t", "b", 0)])
        reader = threading.Thread(target=read)
        reader.start()
        try:
            for number in range(1, 150):
                db.batch([Put("t", "a", number), Put("t", "b", number)])
                acknowledged[0] = number
        finally:
            acknowledged[0] = None
            reader.join()
    assert not stale
    assert len(set(reads)) > 1


async def test_polling_a_row_lets_other_tasks_run(tmp_path):
    async with neumann.open(tmp_path) as db, asyncio.TaskGroup() as group:
        group.create_task(db.put("t", "k", 1))
        deadline = time.monotonic() + 30
        while await db.get("t", "k") is None:
            assert time.monotonic() < deadline


@pytest.mark.parametrize(("fast_s", "is_on_loop"), [(60.0, True), (0.0, False)])
async def test_only_a_fast_disk_is_synced_on_the_loop(tmp_path, monkeypatch, fast_s, is_on_loop):
    threads, fdatasync = [], os.fdatasync

    def observed(fd):
        if os.readlink(f"/proc/self/fd/{fd}").endswith(".wal"):
            threads.append(threading.current_thread())
        fdatasync(fd)

    monkeypatch.setattr(io_thread, "_FAST_S", fast_s)
    async with neumann.open(tmp_path) as db:
        monkeypatch.setattr(os, "fdatasync", observed)
        for number in range(1, 25):
            await db.put("t", "k", number)
            assert len(threads) == number  # synced before it is acknowledged
        await db.put("t", "large", "x" * 10_000)
        assert (threads[-2] is threading.current_thread()) == is_on_loop
        assert threading.current_thread() not in (threads[0], threads[-1])


async def test_a_write_to_a_stalled_disk_ends_after_timeout_s(tmp_path, monkeypatch):
    resumed, fdatasync = threading.Event(), os.fdatasync
    async with neumann.open(tmp_path, timeout_s=0.2) as db:
        monkeypatch.setattr(os, "fdatasync", lambda fd: resumed.wait(60) and fdatasync(fd))
        try:
            for _ in range(2):
                with pytest.raises(OutcomeUnknown):
                    await db.put("t", "k", 1)
        finally:
            resumed.set()


@pytest.fixture
def fast_disk(monkeypatch):
    """Any disk counts as fast after some writes. Returns the list of the log's syncs."""
    syncs, fdatasync = [], os.fdatasync

    def observed(fd):
        if os.readlink(f"/proc/self/fd/{fd}").endswith(".wal"):
            syncs.append(fd)
        fdatasync(fd)

    monkeypatch.setattr(io_thread, "_FAST_S", 60.0)
    monkeypatch.setattr(os, "fdatasync", observed)
    return syncs


async def _write_alone(db):
    for number in range(30):
        await db.put("t", "k", number)


async def test_a_lone_writer_rarely_suspends_but_lets_other_tasks_run(tmp_path, fast_disk):
    gaps, writes = [], 0

    async def observe():
        while True:
            before = writes
            await asyncio.sleep(0)
            gaps.append(writes - before)

    async with neumann.open(tmp_path) as db:
        await _write_alone(db)
        observer = asyncio.create_task(observe())
        while writes < 80:
            await db.put("t", "k", writes)
            writes += 1
        observer.cancel()
    assert max(gaps) == 8


async def test_concurrent_writers_share_syncs_after_a_lone_one(tmp_path, fast_disk):
    async with neumann.open(tmp_path) as db:
        await _write_alone(db)
        for syncs_max in (8, 1, 1):
            fast_disk.clear()
            revisions = await asyncio.gather(*(db.put("t", str(n), n) for n in range(20)))
            assert revisions == list(range(revisions[0], revisions[0] + 20))
            assert 1 <= len(fast_disk) <= syncs_max


@pytest.mark.parametrize(("call", "possible"), [("pwrite", {29}), ("fdatasync", {29, "unknown"})])
@pytest.mark.parametrize(
    ("error", "raised"),
    [(OSError(errno.EIO, "I/O error"), OutcomeUnknown), (KeyboardInterrupt, KeyboardInterrupt)],
)
async def test_a_lone_write_that_fails_stops_the_node(
    tmp_path, monkeypatch, fast_disk, call, possible, error, raised
):
    usual = getattr(os, call)

    def failing(*arguments):
        if threading.current_thread() is threading.main_thread():
            raise error
        return usual(*arguments)

    async with neumann.open(tmp_path) as db:
        await _write_alone(db)
        replica = db.node.replica
        with monkeypatch.context() as patch:
            patch.setattr(os, call, failing)
            with pytest.raises(raised):
                await db.put("t", "k", "unknown")
        assert replica.has_ended
        assert read_now(replica, "t\0k") is COLD
        with pytest.raises(NeumannError):
            await db.put("t", "k", "refused")
    async with neumann.open(tmp_path) as db:
        assert (await db.get("t", "k")).value in possible


async def test_a_lone_write_is_refused_like_any_other(tmp_path, fast_disk):
    async with neumann.open(tmp_path, value_bytes_max=100) as db:
        await _write_alone(db)
        index = await db.index()
        for key, value, error in [("", 1, BadInput), ("k", "x" * 200, TooLarge)]:
            with pytest.raises(error):
                await db.put("t", key, value)
            assert await db.put("t", "k", 1) == (index := index + 1)
        await db.node.admin.run("pause")
        with pytest.raises(Paused):
            await db.put("t", "k", 2)


async def test_lone_writes_agree_with_a_model_across_segments_snapshots_and_restarts(
    tmp_path, monkeypatch, fast_disk
):
    chance, model, lone = random.Random(0), {}, []
    commit_alone = Raft.commit_alone
    monkeypatch.setattr(Raft, "commit_alone", lambda *arguments: lone.append(commit_alone(*arguments)))
    for _ in range(2):
        async with neumann.open(tmp_path, interval_entries=150, segment_bytes_max="64 KiB") as db:
            assert {row.key: (row.value, row.revision) async for row in db.scan("t")} == model
            for _ in range(400):
                key, value = str(chance.randrange(200)), "x" * chance.choice([1, 100, 3000, 5000])
                match chance.randrange(4):
                    case 0:
                        await db.delete("t", key)
                        model.pop(key, None)
                    case 1 if key in model:  # the condition may need a row of a table file
                        with pytest.raises(ConditionFailed):
                            await db.put("t", key, value, if_absent=True)
                    case _:
                        model[key] = value, await db.put("t", key, value)
                row = await db.get("t", key)
                assert (row and (row.value, row.revision)) == model.get(key)
                invariants.check(db.node.replica.raft)
    assert len(lone) > 200


def test_threads_share_syncs(tmp_path, monkeypatch, fast_disk):
    observed = os.fdatasync
    monkeypatch.setattr(os, "fdatasync", lambda fd: time.sleep(0.001) or observed(fd))  # also on tmpfs
    with neumann.sync.open(tmp_path) as db, ThreadPoolExecutor(16) as pool:
        for number in range(30):
            db.put("t", "k", number)
        fast_disk.clear()
        revisions = set(pool.map(lambda number: db.put("t", str(number), number), range(400)))
        assert len(revisions) == 400
        assert len(fast_disk) < 300


def test_closing_the_sync_store_ends_every_write(tmp_path, fast_disk):
    acknowledged = {}

    def write(key):
        with pytest.raises(NeumannError):
            while True:
                acknowledged[key] = db.put("t", key, 1)

    with ThreadPoolExecutor(4) as pool:
        with neumann.sync.open(tmp_path, timeout_s=5) as db:
            writers = [pool.submit(write, key) for key in "abcd"]
            while len(acknowledged) < 4:
                assert not any(writer.done() for writer in writers)
                time.sleep(0.01)
        for writer in writers:
            writer.result(timeout=30)
    with neumann.sync.open(tmp_path) as db:
        assert all(db.get("t", key).revision >= revision for key, revision in acknowledged.items())


def test_a_call_that_the_loop_never_responds_to_ends_with_the_loop():
    thread, started = LoopThread("test"), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(thread.call, lambda reply: started.set())
        assert started.wait(30)
        thread.close()
        assert isinstance(waiting.exception(timeout=30), OutcomeUnknown)


async def test_each_concurrent_write_gets_its_own_outcome_in_order(tmp_path):
    def put(number):
        key = "" if number % 100 == 7 else str(number // 2)
        return db.put("t", key, number, if_absent=True)

    async with neumann.open(tmp_path) as db:
        results = await asyncio.gather(*map(put, range(1000)), return_exceptions=True)
        rows = {row.value: row.revision async for row in db.scan("t")}
    assert rows == {number: results[number] for number in range(0, 1000, 2)}
    assert sorted(rows.values()) == results[::2]
    refused = [BadInput if number % 100 == 7 else ConditionFailed for number in range(1, 1000, 2)]
    assert list(map(type, results[1::2])) == refused


async def test_concurrent_writes_above_the_limit_are_refused(tmp_path):
    async with neumann.open(tmp_path, proposal_bytes_max="1 MiB") as db:
        puts = (db.put("t", str(number), "x" * 1000) for number in range(1000))
        results = await asyncio.gather(*puts, return_exceptions=True)
        written = sum(isinstance(one, int) for one in results)
        assert 750 < written < 850
        assert all(isinstance(one, BackPressure) for one in results[written:])
        assert len([row async for row in db.scan("t")]) == written
        await db.put("t", "later", 1)


async def test_a_command_that_is_not_bytes_is_refused(tmp_path):
    """Bug: a text stopped the node, and its writer waited for the whole timeout."""
    async with neumann.open(tmp_path) as db:
        for raw in ("text", [1], (1, 2), None):
            with pytest.raises(BadInput):
                await db.write(raw)
        assert await db.put("t", "k", 1)
