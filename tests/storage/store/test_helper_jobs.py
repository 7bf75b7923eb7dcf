"""The store's two jobs, mostly in a real helper process, with intact and with corrupt input.

A flush writes a range of the log to a table file, and a merge combines table files. `Log` (log.py) builds the
frames, and `log.pieces(path, after, last)` locates a range of them in its file. A row is a pair of its
address, "table NUL key", and its version, (value, revision, time).
"""

import asyncio
import os
import random
import signal
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from neumann.env.disk import RealDisk
from neumann.env.helper_jobs import SMALL_INPUT_BYTES, RealJobs
from neumann.errors import Corrupt, StorageFailed
from neumann.format import command, names
from neumann.format.frame import Kind
from neumann.format.manifest import TableRef
from neumann.format.special import Noop
from neumann.format.table import Columns, encode_block, encode_content
from neumann.storage.store import helper_jobs
from neumann.storage.store.helper_jobs import FLUSH, MERGE
from neumann.storage.store.table_reader import Table
from neumann.storage.store.table_writer import write_runs
from tests.storage.store.log import Log
from tests.support.process import own_children
from tests.support.rows import HISTORY, Rows, in_order, live, pairs, some_rows
from tests.support.tables import write_table

DISK = RealDisk()


@pytest.fixture
async def jobs() -> AsyncIterator[RealJobs]:
    jobs = RealJobs()
    yield jobs
    await jobs.close()


def add_puts(log: Log, *keys: str) -> None:
    """Append one frame with a put for each key."""
    log.add(Kind.DATA, [command.encode_put("t", key, b"\x01") for key in keys])


def flush_params(directory: Path, log: Log, **changes: Any) -> dict[str, Any]:
    """Write the log's file if it is missing, and return the parameters of its flush, with `changes`."""
    path = str(directory / "log")
    if not DISK.exists(path):
        log.store(DISK, path)
    last = log.last.index
    params: dict[str, Any] = {"first": 1, "last": last, "pieces": log.pieces(path, 0, last), "skipped": []}
    return {"directory": str(directory), "block_bytes": 64, **params, **changes}


def rows_of(directory: Path, fields: tuple[Any, ...]) -> list[tuple[str, Any]]:
    """Verify the table file that a job's result describes, and return its rows."""
    ref = TableRef(*fields)
    table = Table(DISK, str(directory / names.table_name(ref.digest)), ref)
    table.verify()
    return [pair for run in table.chunks() for pair in pairs(run)]


async def test_flush(tmp_path: Path, jobs: RealJobs) -> None:
    log = Log(HISTORY.base)
    add_puts(log, "b", "a")  # entries 1 and 2, at time 1000
    log.add_special(Noop())
    add_puts(log, "c", "b")  # entries 4 and 5, at time 1002; the first had no effect

    result = await jobs.run(FLUSH, flush_params(tmp_path, log, skipped=[4]))

    assert rows_of(tmp_path, result["table"]) == [
        ("t\0a", (b"\x01", 2, 1000)),
        ("t\0b", (b"\x01", 5, 1002)),
    ]


@pytest.mark.parametrize("read_bytes", [1, 50, 100])
def test_frames_may_span_the_reads_of_a_flush(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read_bytes: int
) -> None:
    log = Log(HISTORY.base)
    for key in "abcde":
        add_puts(log, key)
    params = flush_params(tmp_path, log)
    expected = helper_jobs.flush(DISK, params)

    monkeypatch.setattr(helper_jobs, "_READ_BYTES", read_bytes)
    assert helper_jobs.flush(DISK, params) == expected

    (tmp_path / "log").write_bytes((tmp_path / "log").read_bytes()[:-1])
    with pytest.raises(Corrupt):
        helper_jobs.flush(DISK, params)


@pytest.mark.parametrize(("input_bytes", "helpers"), [(SMALL_INPUT_BYTES, 0), (SMALL_INPUT_BYTES + 1, 1)])
async def test_a_small_flush_starts_no_process(
    tmp_path: Path, jobs: RealJobs, input_bytes: int, helpers: int
) -> None:
    log = Log(HISTORY.base)
    add_puts(log, "a")
    before = own_children()

    result = await jobs.run(FLUSH, flush_params(tmp_path, log, input_bytes=input_bytes))

    assert len(rows_of(tmp_path, result["table"])) == 1
    assert len(own_children() - before) == helpers


async def test_a_small_flush_takes_a_process_if_no_thread_starts(tmp_path: Path, jobs: RealJobs) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    log = Log(HISTORY.base)
    add_puts(log, "a")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        result = await jobs.run(FLUSH, flush_params(tmp_path, log, input_bytes=1))
        await jobs.close()

    assert len(rows_of(tmp_path, result["table"])) == 1


async def test_a_cancelled_small_flush_writes_nothing_later(
    tmp_path: Path, jobs: RealJobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_continue, has_ended = threading.Event(), threading.Event()

    def held_flush(*_: object) -> dict[str, None]:
        may_continue.wait(60)
        has_ended.set()
        return {"table": None}

    monkeypatch.setattr(helper_jobs, "flush", held_flush)
    job = asyncio.create_task(jobs.run(FLUSH, flush_params(tmp_path, Log(HISTORY.base), input_bytes=1)))
    await asyncio.sleep(0)

    job.cancel()
    await asyncio.wait([job], timeout=0.01)
    was_done_early = job.done()
    may_continue.set()
    await asyncio.wait([job])

    assert not was_done_early
    assert job.cancelled()
    assert has_ended.is_set()


async def test_a_flush_of_nothing_makes_no_table(tmp_path: Path, jobs: RealJobs) -> None:
    log = Log(HISTORY.base)
    log.add_special(Noop())
    assert await jobs.run(FLUSH, flush_params(tmp_path, log)) == {"table": None}
    assert [path.name for path in tmp_path.iterdir()] == ["log"]


async def test_a_flush_checks_that_it_got_the_log_it_requested(tmp_path: Path, jobs: RealJobs) -> None:
    log = Log(HISTORY.base)
    for key in "abc":
        add_puts(log, key)
    path = str(tmp_path / "log")
    log.store(DISK, path)

    # The pieces begin too late.
    with pytest.raises(Corrupt, match=f"{path}, offset .*: starts at 2, 1 was requested") as refused:
        await jobs.run(FLUSH, flush_params(tmp_path, log, pieces=log.pieces(path, 1, 3)))
    assert refused.value.detail == {"path": path}

    # They end too early.
    with pytest.raises(Corrupt, match="end at 2, 3 was requested"):
        await jobs.run(FLUSH, flush_params(tmp_path, log, pieces=log.pieces(path, 0, 2)))

    # They skip entry 2.
    hole = [*log.pieces(path, 0, 1), *log.pieces(path, 2, 3)]
    with pytest.raises(Corrupt, match=f"{path}, offset .*does not follow") as refused:
        await jobs.run(FLUSH, flush_params(tmp_path, log, pieces=hole))
    assert refused.value.detail == {"path": path}

    # A bit of entry 2 is flipped.
    data = bytearray((tmp_path / "log").read_bytes())
    [(_, start, _)] = log.pieces(path, 1, 2)
    data[start + 60] ^= 1
    (tmp_path / "log").write_bytes(data)
    with pytest.raises(Corrupt, match=f"log, offset {start}: entries 2..2"):
        await jobs.run(FLUSH, flush_params(tmp_path, log))


def some_tables(directory: Path, count: int) -> tuple[list[TableRef], Rows]:
    """Write table files with overlapping rows. Returns them newest first, and each row's newest version."""
    rng = random.Random(3)
    refs: list[TableRef] = []
    newest: Rows = {}
    for number in range(count):
        rows = some_rows(rng, 80, 100 * number)
        newest.update(rows)
        ref = write_table(DISK, str(directory), in_order(rows), 256)
        assert ref is not None
        refs.insert(0, ref)
    return refs, newest


@pytest.mark.parametrize("drop_tombstones", [False, True])
async def test_merge(tmp_path: Path, jobs: RealJobs, drop_tombstones: bool) -> None:
    refs, newest = some_tables(tmp_path, 5)
    params = {
        "directory": str(tmp_path),
        "block_bytes": 256,
        "inputs": [ref.name for ref in refs],
        "drop_tombstones": drop_tombstones,
    }

    result = await jobs.run(MERGE, params)
    assert rows_of(tmp_path, result["table"]) == (live(newest) if drop_tombstones else in_order(newest))

    # A missing input is named.
    (tmp_path / names.table_name(refs[2].digest)).unlink()
    with pytest.raises(Corrupt, match=refs[2].name) as refused:
        await jobs.run(MERGE, params)
    assert refused.value.detail == {"path": str(tmp_path / names.table_name(refs[2].digest))}


async def test_a_merge_refuses_corruption_and_leaves_no_table(tmp_path: Path, jobs: RealJobs) -> None:
    refs, _ = some_tables(tmp_path, 2)
    path = tmp_path / names.table_name(refs[0].digest)
    data = bytearray(path.read_bytes())
    data[40] ^= 1  # in the first block, which begins at offset 8
    path.write_bytes(data)
    before = {path.name for path in tmp_path.iterdir()}

    params = {
        "directory": str(tmp_path),
        "block_bytes": 256,
        "inputs": [ref.name for ref in refs],
        "drop_tombstones": True,
    }

    with pytest.raises(Corrupt, match=f"{path.name}, offset 8"):
        await jobs.run(MERGE, params)

    assert {path.name for path in tmp_path.iterdir()} == before


@pytest.mark.integration
async def test_a_helper_that_died_fails_its_job_and_the_next_one_has_a_new_helper(
    tmp_path: Path, jobs: RealJobs
) -> None:
    log = Log(HISTORY.base)
    add_puts(log, "a")
    others = own_children()

    # The helper is killed during a job.
    running = asyncio.create_task(jobs.run(FLUSH, flush_params(tmp_path, log, padding=bytes(1 << 22))))
    await asyncio.sleep(0)  # it has started the helper, but the job is too large to be sent in one step
    (helper,) = own_children() - others
    os.kill(helper, signal.SIGKILL)
    with pytest.raises(StorageFailed):
        await running

    # The next job gets a new helper. A cancelled job does not disturb the one after it either.
    first = await jobs.run(FLUSH, flush_params(tmp_path, log))
    running = asyncio.create_task(jobs.run(FLUSH, flush_params(tmp_path, log)))
    await asyncio.sleep(0)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert await jobs.run(FLUSH, flush_params(tmp_path, log)) == first


@pytest.mark.parametrize("turns", range(1, 12))
async def test_close_leaves_no_process_of_a_job_that_was_cancelled_twice(tmp_path: Path, turns: int) -> None:
    """Bug: a stopping node cancels its jobs twice, and the second time ended the wait for the killed helper.

    So the helper's pipes were still open when the event loop closed.
    """
    log = Log(HISTORY.base)
    add_puts(log, "a")
    jobs = RealJobs()
    before = own_children()

    job = asyncio.create_task(jobs.run(FLUSH, flush_params(tmp_path, log)))
    for _ in range(turns):  # while the helper starts, and after that
        await asyncio.sleep(0)
    while job.cancel():
        await asyncio.sleep(0)
    await jobs.close()

    assert own_children() <= before


async def test_a_merge_names_the_file_whose_blocks_are_swapped(tmp_path: Path, jobs: RealJobs) -> None:
    """Each block keeps a valid checksum, as after a misdirected write."""
    runs = [Columns([key], [b"value"], [1], [1]) for key in "abc"]
    ref = write_runs(RealDisk(), str(tmp_path), runs, 1)
    path = tmp_path / names.table_name(ref.digest)
    first, second, _ = (encode_block(encode_content(run)) for run in runs)
    path.write_bytes(path.read_bytes().replace(first + second, second + first))

    params = {"directory": str(tmp_path), "block_bytes": 256, "inputs": [ref.name], "drop_tombstones": True}
    with pytest.raises(Corrupt) as raised:
        await jobs.run(MERGE, params)
    assert raised.value.detail["path"] == str(path)
