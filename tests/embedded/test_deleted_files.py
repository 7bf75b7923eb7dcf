"""No reader keeps a table file open after a merge has deleted it, or its disk space would never be freed.

Each test reads in one way, and then deletes all rows and compacts the store.
"""

import asyncio
import gc
import os
from contextlib import suppress

import pytest

import neumann
from neumann.errors import NeumannError
from tests.support.open_files import deleted_table_files
from tests.support.outside import as_another_client

pytestmark = pytest.mark.integration
ROWS = 300


@pytest.fixture
async def db(tmp_path):
    """A store that keeps old files as briefly as it can, in a process without garbage collection.

    A quiet program never runs the garbage collector, so a reference cycle would keep files open too.
    """
    settings = {"keep_newest": 1, "keep_hourly_days": 0, "keep_age_min_s": 0, "cache_bytes_max": 0}
    async with neumann.open(tmp_path / "data", **settings) as db:
        gc.disable()
        yield db
        gc.enable()


async def scan(db):
    assert len([row async for row in db.scan("t")]) == await db.count("t") == ROWS


async def query(db):
    await db.query("SELECT count(*) FROM t a JOIN t b ON a.n = b.n")


async def failed_query(db):
    for sql in (
        "SELECT nothing(n) FROM t",  # an unknown function
        "SELECT * FROM t",  # more than `rows_max` rows
        "SELECT json('{' || n) FROM t",  # malformed JSON
    ):
        with suppress(NeumannError):
            await db.query(sql, rows_max=1)
            pytest.fail(f"{sql} has succeeded")


async def cancelled_query(db):
    with suppress(TimeoutError):
        async with asyncio.timeout(0.1):
            await db.query("SELECT sum(a.n + b.n + c.n + d.n) FROM t a, t b, t c, t d")


async def index_build(db):
    assert len([row async for row in db.find("t", {"n": 7})]) == 1
    await db.query("SELECT key FROM t WHERE n = 7")


async def transaction(db):
    attempts = []

    async def conflict_once(tx):
        attempts.append(await tx.get("t", "1"))
        if len(attempts) == 1:
            with as_another_client():
                await db.put("t", "1", {"n": -1})
        tx.put("t", "2", {"n": -2})

    await db.transact(conflict_once)
    assert len(attempts) == 2


async def expiry(db):
    await db.put("sessions", "a", 1, expires_in=0.01)
    while await db.count("sessions"):
        await asyncio.sleep(0.02)


@pytest.mark.parametrize(
    "read", [scan, query, failed_query, cancelled_query, index_build, transaction, expiry]
)
async def test_a_reader_closes_its_files(db, tmp_path, read):
    await db.batch([neumann.Put("t", str(n), {"n": n}) for n in range(ROWS)])
    await db.compact()

    await read(db)

    await compact_and_expect_files_released(db, tmp_path)


async def test_a_slow_scrub_leaves_a_deleted_file(db, tmp_path, monkeypatch):
    for part in range(10):
        await db.batch([neumann.Put("t", f"{part}/{n}", os.urandom(200_000)) for n in range(10)])
    await db.compact()

    # Start a scrub, the background check of all files, and slow it down once it reads table files.
    scrub = db.node.replica.scrub
    monkeypatch.setattr(scrub, "_bytes_per_s", lambda: 200_000 if "tables" in scrub.progress.scope else 0)
    scrub.request()
    while "tables" not in scrub.progress.scope:
        await asyncio.sleep(0.02)

    await compact_and_expect_files_released(db, tmp_path)


async def compact_and_expect_files_released(db, directory):
    """Replace all table files. Within five seconds, the old ones must be deleted and no longer open."""
    old_files = list(directory.glob("data/store/*.table"))
    assert old_files
    await db.delete_all("t")
    await db.compact()

    for _ in range(250):
        any_exists = any(map(os.path.exists, old_files))
        if not any_exists and not deleted_table_files(os.getpid(), directory):
            return
        await asyncio.sleep(0.02)
    pytest.fail(f"still open: {deleted_table_files(os.getpid(), directory)}")
