"""`open` deletes exactly the overdue rows, in batches, and without reading the other records."""

from __future__ import annotations

import asyncio

import pytest

import neumann
from neumann import Extend, Put
from neumann.format import command, expiry_note
from neumann.node.replica.expiry import Expiry
from tests.node.replica.expiring import gone

pytestmark = pytest.mark.integration

DAY_S = 86_400
NOTED = 20


@pytest.fixture(autouse=True)
def small_note(monkeypatch):
    monkeypatch.setattr(expiry_note, "_RECORDS_MAX", NOTED)


@pytest.fixture
def passes(monkeypatch):
    """Counts the pages that passes over the table read."""
    pages = []
    read_table = Expiry._read_table

    def counted(self, view, note, due_rows, after):
        pages.append(after)
        read_table(self, view, note, due_rows, after)

    monkeypatch.setattr(Expiry, "_read_table", counted)
    return pages


async def keys(db, table="t"):
    return [row.key async for row in db.scan(table)]


async def test_open_finds_the_overdue_rows_without_a_pass(tmp_path, clock, passes):
    async with neumann.open(tmp_path) as db:
        await db.batch([Put("sessions", str(n), n, expires_in=DAY_S) for n in range(5 * NOTED)])
        await db.put("t", "flushed", 1, expires_in=100)
        await db.put("t", "soon", 1, expires_in=250)
        await db.increment("t", "counter", expires_in=100)
        extended = await db.put("t", "extended", 1, expires_in=100)
        shortened = await db.put("t", "shortened", 1, expires_in=2 * DAY_S)
        await db.snapshot()
        await db.increment("t", "counter")
        await db.snapshot()
        await db.batch([Extend("t", "extended", extended, DAY_S), Extend("t", "shortened", shortened, 100)])
        await db.put("t", "unflushed", 1, expires_in=100)
    passes.clear()
    clock.passed_s = 200
    async with neumann.open(tmp_path) as db:
        assert await keys(db) == ["extended", "soon"]
        clock.passed_s = 251
        await gone(db, "soon")
        assert not passes
        clock.wall_s = 10 * DAY_S  # The first pass must ignore a step that came after the start.
        await db.put("t", "late", 1, expires_in=1000)
        clock.passed_s = 1300
        await gone(db, "late")
        assert await keys(db) == ["extended"]
        clock.passed_s = DAY_S + 1
        await gone(db, "extended")


@pytest.mark.parametrize("fault", ["missing", "torn", "outdated", "foreign", "directory"])
async def test_a_note_that_does_not_fit_hides_no_row(tmp_path, clock, fault):
    note = tmp_path / "data/raft/expiry"
    async with neumann.open(tmp_path / "other") as db:
        await db.put("t", "k", 1)
        await db.snapshot()
    async with neumann.open(tmp_path / "data") as db:
        await db.put("t", "k", 1, expires_in=100)
        await db.node.replica.io_threads.io.run(lambda: None)
        outdated = note.read_bytes()
        await db.snapshot()
    contents = {
        "torn": note.read_bytes()[:-1],
        "outdated": outdated,
        "foreign": (tmp_path / "other/raft/expiry").read_bytes(),
    }
    note.unlink()
    if fault in contents:
        note.write_bytes(contents[fault])
    elif fault == "directory":
        note.mkdir()
    clock.passed_s = 200
    async with neumann.open(tmp_path / "data") as db:
        assert await keys(db) == []


async def test_a_snapshot_during_a_pass_is_not_lost(tmp_path, clock, passes):
    async with neumann.open(tmp_path) as db:
        note_file = db.node.replica.expiry._note_file
        result = expiry_note.Note(await db.index())
        note_file.begin_pass()
        await db.put("t", "k", 1, expires_in=100)
        await db.snapshot()
        note_file.end_pass(result)
    passes.clear()
    clock.passed_s = 200
    async with neumann.open(tmp_path) as db:
        assert await keys(db) == []
        assert not passes


async def test_more_overdue_rows_than_the_note_holds_go_in_a_few_entries(tmp_path, clock):
    async with neumann.open(tmp_path) as db:
        await db.batch([Put("t", str(n), n, expires_in=100 + n / 100) for n in range(500)])
        await asyncio.gather(*(db.increment("t", str(n)) for n in range(20, 40)))
        await db.put("t", "7", "permanent")
        await db.delete("t", "8")
        await db.snapshot()
        before = await db.index()
    clock.passed_s = 200
    async with neumann.open(tmp_path) as db:
        assert await keys(db) == ["7"]
        assert await keys(db, command.EXPIRY_TABLE) == []
        assert await db.index() - before < 15


async def test_a_row_that_is_rewritten_at_the_last_moment_blocks_no_other(tmp_path, clock, monkeypatch):
    async with neumann.open(tmp_path) as db:
        await db.batch([Put("t", str(n), n, expires_in=100) for n in range(10)])
        await db.increment("t", "3")
    batches = []
    submit = Expiry._submit

    def after_a_write(self, batch, deletions):
        if not batches:
            submit(self, [(command.PUT, "t", "7", None, command.pack_value("permanent"))], [])
        batches.append(command.batch(batch))
        submit(self, batch, deletions)

    monkeypatch.setattr(Expiry, "_submit", after_a_write)
    clock.passed_s = 200
    async with neumann.open(tmp_path) as db:
        assert await keys(db) == ["7"]
        assert await keys(db, command.EXPIRY_TABLE) == []
    assert all(map(command.is_expiry, batches))
    other_row = command.DELETE, "t", "other", (command.REVISION, 1), None
    assert not command.is_expiry(command.batch([*batches[0][-1], other_row]))
