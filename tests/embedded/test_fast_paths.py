"""The fast paths of an in-process store stay linearizable, and do not block the event loop.

A read may run in any thread without a Raft round: `read_now` returns the row, or COLD if the caller must take
the ordinary path. A "lone" write, which has no other write in flight, is synced directly on the event loop
once the disk has proved fast. Concurrent writes share their syncs.
"""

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
from neumann.env import io_thread, linux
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
from neumann.node.lifecycle import directory
from neumann.node.replica import applier
from neumann.raft import Raft
from neumann.storage.store.store import COLD
from tests.raft import invariants

pytestmark = pytest.mark.integration

WARM_UP_WRITES = 30  # After these, the store has measured the disk as fast.
WRITES_PER_YIELD = 8  # A lone writer lets other tasks run after this many writes; see neumann/node/direct.py.
BLOCKS_PER_YIELD = 16  # The same for the blocks of a reader; see neumann/embedded/in_process.py.
UNCACHED_ROWS = {f"{number:03}": f"{number:04}" * 1000 for number in range(500)}  # 2 MB in all


async def test_another_thread_never_sees_rows_of_a_frame_that_is_being_applied(tmp_path, monkeypatch):
    seen = {}
    apply_data = applier.apply_data

    def apply_and_read(*arguments):
        result = apply_data(*arguments)
        for key in ("new", "gone", "old"):
            seen.setdefault(key, read_now(db.node.replica, f"t\0{key}", may_block=True))
        return result

    async with neumann.open(tmp_path) as db:
        await db.batch([Put("t", "gone", 1), Put("t", "old", 1)])
        old = await db.get("t", "old")
        monkeypatch.setattr(applier, "apply_data", apply_and_read)
        await db.batch([Put("t", "new", 1), neumann.Delete("t", "gone")])

    # Only the row that the batch does not touch can be read meanwhile.
    assert seen["new"] == COLD
    assert seen["gone"] == COLD
    _value, revision, _time_ns = seen["old"]
    assert revision == old.revision


def test_a_read_in_another_thread_sees_every_acknowledged_write(tmp_path):
    """Each batch writes the next number to two rows. Reads must neither lag nor go backward."""
    acknowledged = 0  # None stops the reader.
    stale, reads = [], []

    def read():
        while (least := acknowledged) is not None:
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
                acknowledged = number
        finally:
            acknowledged = None
            reader.join()

    assert not stale
    assert len(set(reads)) > 1, "the reader did not run during the writes"


async def test_polling_a_row_lets_other_tasks_run(tmp_path):
    async with neumann.open(tmp_path) as db, asyncio.TaskGroup() as group:
        group.create_task(db.put("t", "k", 1))
        deadline = time.monotonic() + 30
        while await db.get("t", "k") is None:
            assert time.monotonic() < deadline


@pytest.fixture
async def uncached(tmp_path):
    """A store whose table "t" has the rows `UNCACHED_ROWS` in a table file, and caches few of them."""
    async with neumann.open(tmp_path, cache_bytes_max="256 KiB") as db:
        await db.batch([Put("t", key, value) for key, value in UNCACHED_ROWS.items()])
        await db.snapshot()

    async with neumann.open(tmp_path, cache_bytes_max="256 KiB") as db:
        await read_all_uncached(db)  # The first reads load the file's filters, in an I/O thread.
        yield db


async def read_all_uncached(db):
    """Get each row, and check its value. Consecutive gets are far apart, so they need different blocks."""
    keys = list(UNCACHED_ROWS)
    random.Random(0).shuffle(keys)
    for key in keys:
        assert (await db.get("t", key)).value == UNCACHED_ROWS[key]


async def test_gets_from_the_page_cache_are_direct_and_let_other_tasks_run(uncached, monkeypatch):
    """Bug: an async get missed the page cache and began again in the node, which took twice as long.

    Bug: a loop of direct gets decoded 128 blocks in each turn, so a write beside it took ten times as long.
    """
    blocks_read = 0
    gaps = []  # The number of blocks that were read between two turns of the observer.

    def read_cached(fd, buffer, offset):  # This page cache has everything, on any file system.
        nonlocal blocks_read
        blocks_read += 1
        return os.preadv(fd, [buffer], offset)

    async def observe():
        while True:
            before = blocks_read
            await asyncio.sleep(0)
            gaps.append(blocks_read - before)

    monkeypatch.setattr(linux, "read_cached", read_cached)
    monkeypatch.setattr(uncached.node, "get", None)  # The ordinary path now fails.
    observer = asyncio.create_task(observe())
    await read_all_uncached(uncached)
    observer.cancel()

    assert blocks_read > len(UNCACHED_ROWS) / 2
    assert 0 < max(gaps) <= BLOCKS_PER_YIELD


async def test_a_get_waits_for_the_disk_only_in_another_thread(uncached, monkeypatch):
    threads = set()
    pread = os.pread

    def recording_pread(*arguments):
        threads.add(threading.current_thread())
        return pread(*arguments)

    monkeypatch.setattr(linux, "read_cached", lambda fd, buffer, offset: 0)  # The page cache has nothing.
    monkeypatch.setattr(os, "pread", recording_pread)
    await read_all_uncached(uncached)

    assert threads
    assert threading.current_thread() not in threads


@pytest.mark.parametrize(
    ("fast_s", "is_on_loop"),
    [
        pytest.param(60.0, True, id="every disk counts as fast"),
        pytest.param(0.0, False, id="no disk counts as fast"),
    ],
)
async def test_only_a_fast_disk_is_synced_on_the_loop(tmp_path, monkeypatch, fast_s, is_on_loop):
    threads = []  # The thread of each sync of the log.
    fdatasync = os.fdatasync

    def recording_fdatasync(fd):
        if os.readlink(f"/proc/self/fd/{fd}").endswith(".wal"):
            threads.append(threading.current_thread())
        fdatasync(fd)

    monkeypatch.setattr(io_thread, "_FAST_S", fast_s)
    async with neumann.open(tmp_path) as db:
        monkeypatch.setattr(os, "fdatasync", recording_fdatasync)
        for number in range(1, 25):
            await db.put("t", "k", number)
            assert len(threads) == number  # synced before it is acknowledged
        await db.put("t", "large", "x" * 10_000)

        first, *_, last_small, large = threads
        loop_thread = threading.current_thread()
        assert (last_small is loop_thread) == is_on_loop
        assert first is not loop_thread  # The disk's speed was not known yet.
        assert large is not loop_thread


async def test_a_write_to_a_stalled_disk_ends_after_timeout_s(tmp_path, monkeypatch):
    resumed = threading.Event()
    fdatasync = os.fdatasync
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
    """Makes any disk count as fast after some writes. It is a list with one item per sync of the log."""
    syncs = []
    fdatasync = os.fdatasync

    def recording_fdatasync(fd):
        if os.readlink(f"/proc/self/fd/{fd}").endswith(".wal"):
            syncs.append(fd)
        fdatasync(fd)

    monkeypatch.setattr(io_thread, "_FAST_S", 60.0)
    monkeypatch.setattr(os, "fdatasync", recording_fdatasync)
    # The directory is checked in the log's thread. While that is busy, a lone write has to queue there.
    monkeypatch.setattr(directory, "_CHECK_S", 3600.0)
    return syncs


async def warm_up(db):
    """Write the values 0 to 29 to the row "k", one at a time."""
    for number in range(WARM_UP_WRITES):
        await db.put("t", "k", number)


async def test_a_lone_writer_rarely_suspends_but_lets_other_tasks_run(tmp_path, fast_disk):
    writes = 0
    gaps = []  # The number of writes between two turns of the observer.

    async def observe():
        while True:
            before = writes
            await asyncio.sleep(0)
            gaps.append(writes - before)

    async with neumann.open(tmp_path) as db:
        await warm_up(db)
        observer = asyncio.create_task(observe())
        while writes < 80:
            await db.put("t", "k", writes)
            writes += 1
        observer.cancel()

    assert max(gaps) == WRITES_PER_YIELD


async def test_concurrent_writers_share_syncs_after_a_lone_one(tmp_path, fast_disk):
    async with neumann.open(tmp_path) as db:
        await warm_up(db)
        # In the first round, some writes still take the lone path. After that, each round is one sync.
        for syncs_max in (8, 1, 1):
            fast_disk.clear()
            revisions = await asyncio.gather(*(db.put("t", str(n), n) for n in range(20)))
            assert revisions == list(range(revisions[0], revisions[0] + 20))
            assert 1 <= len(fast_disk) <= syncs_max


@pytest.mark.parametrize(
    ("call", "possible_values"),
    [
        pytest.param("pwrite", {WARM_UP_WRITES - 1}, id="write fails, so the old value stays"),
        pytest.param("fdatasync", {WARM_UP_WRITES - 1, "unknown"}, id="sync fails, so either value"),
    ],
)
@pytest.mark.parametrize(
    ("error", "raised"),
    [
        pytest.param(OSError(errno.EIO, "I/O error"), OutcomeUnknown, id="I/O error"),
        pytest.param(KeyboardInterrupt, KeyboardInterrupt, id="Ctrl-C"),
    ],
)
async def test_a_lone_write_that_fails_stops_the_node(
    tmp_path, monkeypatch, fast_disk, call, possible_values, error, raised
):
    real_call = getattr(os, call)

    def failing(*arguments):
        if threading.current_thread() is threading.main_thread():
            raise error
        return real_call(*arguments)

    async with neumann.open(tmp_path) as db:
        await warm_up(db)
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
        assert (await db.get("t", "k")).value in possible_values


async def test_a_lone_write_is_refused_like_any_other(tmp_path, fast_disk):
    async with neumann.open(tmp_path, value_bytes_max=100) as db:
        await warm_up(db)
        index = await db.index()
        for key, value, error in [("", 1, BadInput), ("k", "x" * 200, TooLarge)]:
            with pytest.raises(error):
                await db.put("t", key, value)
            index += 1
            assert await db.put("t", "k", 1) == index  # The refused write has used no index.

        await db.node.admin.run("pause")
        with pytest.raises(Paused):
            await db.put("t", "k", 2)


async def test_lone_writes_agree_with_a_model_across_segments_snapshots_and_restarts(
    tmp_path, monkeypatch, fast_disk
):
    rng = random.Random(0)
    model = {}  # (value, revision) by key
    lone_writes = []  # One item for each lone write.
    commit_alone = Raft.commit_alone
    monkeypatch.setattr(Raft, "commit_alone", lambda *arguments: lone_writes.append(commit_alone(*arguments)))

    for _ in range(2):
        async with neumann.open(tmp_path, interval_entries=150, segment_bytes_max="64 KiB") as db:
            assert {row.key: (row.value, row.revision) async for row in db.scan("t")} == model
            for _ in range(400):
                key, value = str(rng.randrange(200)), "x" * rng.choice([1, 100, 3000, 5000])
                match rng.randrange(4):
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

    assert len(lone_writes) > 200, "too few of the 800 calls took the fast path"


def test_threads_share_syncs(tmp_path, monkeypatch, fast_disk):
    fdatasync = os.fdatasync
    monkeypatch.setattr(os, "fdatasync", lambda fd: time.sleep(0.001) or fdatasync(fd))  # also on tmpfs
    with neumann.sync.open(tmp_path) as db, ThreadPoolExecutor(16) as pool:
        for number in range(30):
            db.put("t", "k", number)

        fast_disk.clear()
        revisions = set(pool.map(lambda number: db.put("t", str(number), number), range(400)))

        assert len(revisions) == 400
        assert len(fast_disk) < 300  # clearly fewer syncs than writes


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
    thread = LoopThread("test")
    started = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(thread.call, lambda reply: started.set())
        assert started.wait(30)
        thread.close()
        assert isinstance(waiting.exception(timeout=30), OutcomeUnknown)


async def test_each_concurrent_write_gets_its_own_outcome_in_order(tmp_path):
    """Two puts compete for each key, and the even one comes first. A few odd ones have an invalid key."""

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

        written = sum(isinstance(result, int) for result in results)
        # About this many writes, with their overhead, fit into the limit.
        assert 750 < written < 850
        assert all(isinstance(result, BackPressure) for result in results[written:])
        assert len([row async for row in db.scan("t")]) == written
        await db.put("t", "later", 1)


async def test_a_command_that_is_not_bytes_is_refused(tmp_path):
    """Bug: a text stopped the node, and its writer waited for the whole timeout."""
    async with neumann.open(tmp_path) as db:
        for raw in ("text", [1], (1, 2), None):
            with pytest.raises(BadInput):
                await db.write(raw)
        assert await db.put("t", "k", 1)
