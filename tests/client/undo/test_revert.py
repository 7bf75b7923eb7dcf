"""`db.revert(changes)` with several batches, with concurrent writes, and when it is stopped.

A revert writes back the `before` row of each `RowChange`. A row that has changed again since is a conflict.
The result equals (number of reverted rows, skipped conflicts). The `progress` callback runs between batches,
so tests use it to interfere. An `Extend` changes only a row's expiry.
"""

import asyncio
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann
import neumann.sync
from neumann import Extend, Row, RowChange
from neumann.client.undo.revert import Revert
from neumann.errors import BadInput, ConditionFailed, TooLarge, Unavailable
from neumann.progress import no_progress
from neumann.sync.transport import finish
from tests.support.pages import DOCS, blocks
from tests.support.repositories import created

BATCH_ROWS = 10
HOUR_NS = 3600 * 10**9


@pytest.fixture
def db(tmp_path):
    """An empty store, in which a batch has at most BATCH_ROWS rows."""
    with neumann.sync.open(tmp_path, batch_rows_max=BATCH_ROWS, timeout_s=60) as store:
        yield store


def deletions(status, count, value="old"):
    """Return the changes for `count` deleted rows that had this value. Their keys are "00", "01", ..."""
    rows = (Row("t", f"{number:02}", value, 1, 1) for number in range(count))
    return [RowChange("t", row.key, row, None, None, None, status["cluster_id"]) for row in rows]


def test_a_full_batch_is_atomic(db):
    assert db.revert(deletions(db.status(), BATCH_ROWS)).reverted == BATCH_ROWS
    assert len({row.revision for row in db.scan("t")}) == 1


@pytest.mark.integration
def test_large_values_are_split_but_an_oversized_one_is_refused(db):
    changes = deletions(db.status(), 9, bytes(1_000_000))
    oversized = deletions(db.status(), 2, bytes(2_000_000))[1]

    with pytest.raises(TooLarge):
        db.revert([changes[0], oversized])
    assert db.revert(changes) == (9, [])


def test_all_rows_are_checked_before_the_first_batch(db):
    db.put("t", "39", "later")  # a conflict in the last of four batches

    with pytest.raises(ConditionFailed):
        db.revert(deletions(db.status(), 40))
    assert [row.key for row in db.scan("t")] == ["39"]


def test_a_write_between_two_batches_stops_it_and_is_kept(db):
    changes = deletions(db.status(), 40)

    with pytest.raises(ConditionFailed) as raised:
        db.revert(changes, progress=lambda *_: db.put("t", "39", "later"))
    assert raised.value.detail["reverted"] == 3 * BATCH_ROWS
    assert len(list(db.scan("t", stop="39"))) == 3 * BATCH_ROWS

    # A second revert finishes the last batch, apart from the conflict.
    assert db.revert(changes, skip_conflicts=True) == (9, changes[-1:])
    assert db.get("t", "39").value == "later"


@pytest.mark.parametrize("expires_in", [3600, None])
def test_an_extend_between_two_batches_is_kept(db, expires_in):
    *changes, last = deletions(db.status(), 40)
    revision = db.put("t", last.key, "bad", expires_in=expires_in)
    last = last._replace(after=db.get("t", last.key), index=revision)

    def extend(*_):
        db.batch([Extend("t", last.key, revision, 7200)])

    assert db.revert([*changes, last], skip_conflicts=True, progress=extend) == (39, [last])


@pytest.mark.integration
def test_the_rest_of_a_diff_that_was_partly_read_is_reverted(tmp_path):
    with neumann.sync.open(tmp_path / "data", protect=created(tmp_path / "backups"), timeout_s=60) as store:
        since = store.batch([neumann.Put("t", key, key) for key in "abc"])
        store.delete_all("t")
        store.wait_protected()

        with neumann.Repository(tmp_path / "backups").diff(since) as changes:
            assert next(changes).key == "a"
            assert store.revert(changes) == (2, [])
            with pytest.raises(BadInput):
                store.revert(changes)
        assert [row.value for row in store.scan("t")] == ["b", "c"]


def test_fields_are_reverted_in_rows_that_have_grown_beyond_one_value_of_the_spool(db, monkeypatch):
    """A revert buffers its rows in SQLite (the spool). Together, these exceed its limit for one value."""
    connect = sqlite3.connect

    def with_small_values(path, **options):
        database = connect(path, **options)
        database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 4_000_000)
        return database

    monkeypatch.setattr(sqlite3, "connect", with_small_values)
    changes = deletions(db.status(), 9, {"total": 7})
    changes = [change._replace(after=change.before._replace(value={"total": 0})) for change in changes]
    for change in changes:
        db.put("t", change.key, {"total": 0, "document": bytes(500_000)})

    assert db.revert(changes, fields=["total"]) == (9, [])
    assert [row.value["total"] for row in db.scan("t")] == [7] * 9


def test_a_value_that_could_not_be_read_back_is_refused(db):
    with pytest.raises(BadInput):
        db.revert(deletions(db.status(), 1, {(1, 2): 3}))


def overwrite_rows(db, count):
    """Write `count` rows with the value "bad", and return changes that say that they were "old" before."""
    changes = deletions(db.status(), count)
    index = db.batch([neumann.Put("t", change.key, "bad") for change in changes])
    return [change._replace(after=db.get("t", change.key), index=index) for change in changes]


def test_a_full_batch_of_existing_rows_is_atomic(db):
    assert db.revert(overwrite_rows(db, BATCH_ROWS)).reverted == BATCH_ROWS
    assert len({row.revision for row in db.scan("t")}) == 1


@pytest.mark.parametrize("earlier_expiry", [None, 3600])
def test_an_extend_of_a_permanent_row_after_the_check_is_kept(db, earlier_expiry):
    db.put("t", "00", "earlier", expires_in=earlier_expiry)
    [change] = overwrite_rows(db, 1)

    revert = Revert(db.transport, lambda start: finish(start()), skip_conflicts=False)
    with revert.spooled([change]):
        revert.check()
        db.batch([Extend("t", change.key, change.index, 7200)])
        with pytest.raises(ConditionFailed):
            revert.write(no_progress)


def test_a_closed_revert_reports_how_far_it_came_and_can_be_finished(db):
    changes = deletions(db.status(), 40)

    with pytest.raises(Unavailable) as raised:
        db.revert(changes, progress=lambda *_: db.close())
    assert raised.value.detail["reverted"] == BATCH_ROWS
    with db:
        assert db.revert(changes) == (40 - BATCH_ROWS, [])


@pytest.mark.parametrize("hours_ahead", [-2, 2])
def test_the_clock_of_the_client_does_not_affect_expiry(db, hours_ahead):
    db.transport.context.wall_ns = lambda: time.time_ns() + hours_ahead * HOUR_NS
    [change] = deletions(db.status(), 1)
    change = change._replace(before_expires_ns=time.time_ns() + HOUR_NS)

    assert db.revert([change]) == (1, [])
    assert db.revert([change]) == (0, [])  # The row is already as it should be.


def test_the_same_value_with_a_slightly_different_expiry_is_a_conflict(db):
    [change] = deletions(db.status(), 1)
    db.put("t", change.key, "old", expires_in=3601)
    change = change._replace(before_expires_ns=db.get("t", change.key).time_ns + HOUR_NS)

    assert db.revert([change], skip_conflicts=True) == (0, [change])


def test_concurrent_reverts_write_each_row_once(db):
    with ThreadPoolExecutor(16) as pool:
        results = pool.map(db.revert, [deletions(db.status(), 40)] * 16)
        assert sum(result.reverted for result in results) == 40


def test_the_event_loop_runs_while_the_changes_block_and_can_cancel(tmp_path):
    started = threading.Event()
    released = threading.Event()
    workers = []

    def blocking(changes):
        workers.append(threading.current_thread())
        started.set()
        assert released.wait(60)
        yield from changes

    async def main():
        async with neumann.open(tmp_path) as db:
            task = asyncio.create_task(db.revert(blocking(deletions(await db.status(), 3))))
            await asyncio.to_thread(started.wait, 60)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            released.set()
            await asyncio.to_thread(workers[0].join)
            assert await db.tables() == []

    asyncio.run(main())


def put_and_describe(db, key, value, **options):
    """Put a row, and return the `RowChange` of that write."""
    before = db.get("t", key)
    index = db.put("t", key, value, **options)
    return RowChange("t", key, before, db.get("t", key), None, None, db.status()["cluster_id"], 1, index)


@pytest.mark.parametrize(("good", "bad"), [(10, 10.0), (1, True), (0.0, -0.0), ({1: 0}, {1.0: 0})])
def test_types_are_compared_exactly(db, good, bad):
    db.put("t", "k", [good])
    assert db.revert([put_and_describe(db, "k", [bad])]) == (1, [])
    assert repr(db.get("t", "k").value) == repr([good])


def test_fields_keep_the_expiry_that_the_row_has_now(db):
    db.put("t", "k", {"total": 70})
    change = put_and_describe(db, "k", {"total": 0})
    revision = db.put("t", "k", {"total": 0}, expires_in=3600)
    written_ns = db.get("t", "k").time_ns

    assert db.revert([change], fields=["total"]) == (1, [])
    [record] = db.scan("neumann_expiry")
    assert record.revision == db.get("t", "k").revision
    assert (record.value["origin"], record.value["seconds"]) == ([revision, written_ns], 3600)


def test_an_extend_between_two_changes_breaks_their_run(db):
    db.put("t", "k", 0)
    older = put_and_describe(db, "k", 1)
    # The row had an expiry before the newer change, which the older one did not give it.
    newer = put_and_describe(db, "k", 2)._replace(before_expires_ns=time.time_ns() + HOUR_NS)
    assert db.revert([older, newer], skip_conflicts=True) == (1, [older])


def test_reverting_whole_rows_with_several_writes_warns(db, caplog):
    db.put("t", "k", {"n": 0})
    changes = [put_and_describe(db, "k", {"n": 1}), put_and_describe(db, "k", {"n": 2})]

    assert db.revert(changes) == (1, [])
    [record] = caplog.records
    assert "fields" in record.message


def test_busy_rows_neither_starve_a_revert_of_fields_nor_lose_a_write(db, monkeypatch):
    keys = "abcd"
    db.batch([neumann.Put("t", key, {"total": 70, "hits": 0}) for key in keys])
    changes = [put_and_describe(db, key, {"total": 0, "hits": 0}) for key in keys]
    commit = Revert._commit
    hits = []

    def commit_after_a_write(revert, steps, *arguments):
        # Each batch of several rows meets a concurrent write.
        if len(steps) > 1:
            hits.append(db.update("t", "a", lambda value: {**value, "hits": value["hits"] + 1}))
        commit(revert, steps, *arguments)

    monkeypatch.setattr(Revert, "_commit", commit_after_a_write)

    assert db.revert(changes, fields=["total"]) == (len(keys), [])
    assert [row.value["total"] for row in db.scan("t")] == [70] * len(keys)
    assert len(hits) > 1
    assert db.get("t", "a").value["hits"] == len(hits)


@pytest.mark.integration
def test_the_recipe_for_a_unique_field_makes_a_revert_see_that_the_value_is_taken(tmp_path, monkeypatch):
    """Bug: the guide checked with `find`, so the revert of a deletion left two accounts with one address."""
    page = blocks(DOCS / "guides/transactions.md")
    recipe, _session = (block.text for block in page if block.section == "Keeping a field unique")
    monkeypatch.chdir(tmp_path)
    defined = {}
    exec(recipe, defined)
    repository = neumann.Repository(created(tmp_path / "backups"))

    with neumann.sync.open("data", protect="backups") as db:
        assert db.transact(lambda tx: defined["register"](tx, "ann", "Ann@Example.org"))
        db.wait_protected()
        with neumann.sync.open("data", writer="cleanup") as script:
            script.batch([neumann.Delete("users", "ann"), neumann.Delete("emails", "ann@example.org")])
        assert db.transact(lambda tx: defined["register"](tx, "anna", "ann@example.org"))
        db.wait_protected()

        with pytest.raises(ConditionFailed):
            db.revert(repository.history(writer="cleanup"))
        assert [row.key for row in db.scan("users")] == ["anna"]
