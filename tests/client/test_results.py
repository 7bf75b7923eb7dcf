"""The iterators that `scan` and `find` return: truth tests, laziness and closing."""

from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, closing
from dataclasses import dataclass

import pytest

import neumann
import neumann.sync
from neumann import Put
from neumann.errors import BadInput, ModelMismatch


@dataclass
class Session:
    token: str


def scans_and_finds(source, table):
    """Return the results of `scan` and `find`, plain and typed. `source` is a store or a transaction."""
    typed = source.table(table, Session)
    return [source.scan(table), source.find(table, {"token": "x"}), typed.scan(), typed.find({"token": "x"})]


@pytest.fixture
def db(tmp_path):
    """A store whose table "t" has the rows "a" and "b"."""
    with neumann.sync.open(tmp_path, timeout_s=60) as store:
        store.batch([Put("t", key, {"token": "x"}) for key in "ab"])
        yield store


def test_a_sync_result_is_true_while_it_has_a_row_and_keeps_that_row(db):
    def check(source):
        assert not any(scans_and_finds(source, "empty"))

        for rows in scans_and_finds(source, "t"):
            assert rows
            assert rows, "a second truth test consumes nothing either"
            assert next(rows).key == "a"
            assert [row.key for row in rows] == ["b"]
            assert not rows

        # Closing drops the row that the truth test has fetched.
        for rows in scans_and_finds(source, "t"):
            with closing(rows):
                assert rows
            assert list(rows) == []

    check(db)
    db.transact(check)


def test_a_truth_test_does_not_move_the_cursor(db):
    rows = db.find("t")
    assert rows
    assert rows.cursor == ""

    next(rows)
    assert rows
    assert [row.key for row in db.find("t", after=rows.cursor)] == ["b"]


def test_nothing_happens_before_the_first_row_is_taken(db):
    unstarted = scans_and_finds(db, "later")
    invalid = db.find("t", "no map")  # The condition must be a dict.

    db.put("later", "a", {"token": "x"})
    assert all(unstarted)
    with pytest.raises(BadInput):
        next(invalid)


def test_a_sync_typed_scan_continues_after_a_row_that_does_not_fit(db):
    db.put("t", "a", 1)
    rows = db.table("t", Session).scan()

    with pytest.raises(ModelMismatch):
        next(rows)
    assert next(rows).key == "b"


def test_a_sync_result_works_as_the_generator_of_earlier_releases(db):
    for rows in scans_and_finds(db, "t"):
        assert isinstance(rows, Generator)
        assert rows.send(None).key == "a"
        assert rows
        with pytest.raises(LookupError):
            rows.throw(LookupError())
        assert list(rows) == []


async def test_an_async_result_works_as_the_generator_of_earlier_releases(tmp_path):
    async with neumann.open(tmp_path, timeout_s=60) as db:
        await db.batch([Put("t", key, {"token": "x"}) for key in "ab"])
        for rows in scans_and_finds(db, "t"):
            assert isinstance(rows, AsyncGenerator)
            assert (await rows.asend(None)).key == "a"
            with pytest.raises(LookupError):
                await rows.athrow(LookupError())
            assert await anext(rows, None) is None


async def test_an_async_result_refuses_a_truth_test(tmp_path):
    async def check(source):
        for rows in scans_and_finds(source, "t"):
            with pytest.raises(TypeError):
                bool(rows)
            async with aclosing(rows):
                assert (await anext(rows)).key == "a"
            assert await anext(rows, None) is None

    async with neumann.open(tmp_path, timeout_s=60) as db:
        await db.batch([Put("t", key, {"token": "x"}) for key in "ab"])
        await check(db)
        await db.transact(check)
