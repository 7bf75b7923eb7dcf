"""The rarer cases of `put_many`, `update_all` and `delete_all`. tests/contract/test_bulk.py has the rules."""

import asyncio
import tracemalloc
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

import neumann
import neumann.sync
from neumann.client.reads import PAGE_ROWS
from neumann.errors import BadInput, ModelMismatch, OutcomeUnknown, TooLarge, Unavailable
from tests.client.intercepting import intercept

HOUR_S = 3600


@pytest.fixture
def db(tmp_path):
    with neumann.sync.open(tmp_path) as store:
        yield store


def numbered(count):
    return ((f"{n:05}", n) for n in range(count))


def values_of(db):
    return {row.key: row.value for row in db.scan("t")}


def stop_clock(db):
    """Keep a stalled machine from ending a batch early. Return a list whose item is the store's time."""
    now_s = [0.0]
    db.transport.context.monotonic_s = lambda: now_s[0]
    return now_s


def fail_commit(db, number, error, *, is_applied=False):
    """Let the store's commit with this number, from 1, raise the error."""
    commits = []

    async def commit(real, plain, *more):
        commits.append(plain)
        if len(commits) != number:
            return await real(plain, *more)
        if is_applied:
            await real(plain, *more)
        raise error

    stop_clock(db)
    intercept(db, "commit", commit)


# --- put_many -------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [LookupError(), KeyboardInterrupt(), SystemExit()], ids=repr)
def test_the_rows_before_an_exception_of_the_generator_are_stored(db, error):
    def rows():
        yield from numbered(3)
        raise error

    with pytest.raises(type(error)) as raised:
        db.put_many("t", rows())

    assert raised.value is error
    assert error.__notes__ == ["put_many stopped after writing 3 rows"]
    assert values_of(db) == dict(numbered(3))


@pytest.mark.parametrize("rows", ["ab", ["ab"], [("a", 1, 2)], [(1, "a")], None, 7], ids=repr)
def test_anything_but_pairs_with_text_keys_is_refused(db, rows):
    with pytest.raises(BadInput):
        db.put_many("t", rows)

    assert db.tables() == []


def test_the_expiring_rows_before_a_key_that_is_not_unicode_are_stored(db):
    """Bug: such a key, as `os.listdir` may return it, lost its whole batch, and the error did not name it."""
    bad_key = "caf\udce9"

    with pytest.raises(BadInput) as raised:
        db.put_many("t", [*numbered(3), (bad_key, 3), ("last", 4)], expires_in=HOUR_S)

    assert raised.value.detail["key"] == bad_key
    assert values_of(db) == dict(numbered(3))


def test_a_generator_may_reuse_its_value(db):
    def rows():
        value = {}
        for key, value["n"] in numbered(2):
            yield key, value

    db.put_many("t", rows())

    assert values_of(db) == {"00000": {"n": 0}, "00001": {"n": 1}}


def test_a_slow_generator_has_its_rows_written_before_the_batch_is_full(db):
    now_s = stop_clock(db)
    stored = []

    def rows():
        for pair in numbered(4):
            now_s[0] += 0.6
            yield pair
            stored.append(db.count("t"))

    db.put_many("t", rows())

    assert stored == [0, 2, 2, 4]


def test_put_many_holds_one_batch_at_a_time(db):
    async def discard(_real, _plain):
        return 1

    intercept(db, "commit", discard)  # The node in this process would keep the rows in its memtable.
    value = bytes(100_000)

    tracemalloc.start()
    try:
        assert db.put_many("t", ((str(n), value) for n in range(500))) == 500
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 500 * len(value) / 10


@pytest.mark.parametrize("error", [Unavailable("no leader"), OutcomeUnknown("no response")], ids=repr)
def test_after_a_failed_batch_no_later_row_is_written(db, error):
    fail_commit(db, 2, error)

    with pytest.raises(type(error)) as raised:
        db.put_many("t", numbered(2 * PAGE_ROWS + 1))

    assert raised.value.detail["written"] == db.count("t") == PAGE_ROWS
    assert error.detail == {}, "other calls may have received the same error"


async def test_the_async_store_takes_an_async_iterable(tmp_path):
    async with neumann.open(tmp_path) as db:
        await db.put_many("old", numbered(3))

        assert await db.put_many("t", ((row.key, row.value) async for row in db.scan("old"))) == 3
        assert [(row.key, row.value) async for row in db.scan("t")] == list(numbered(3))


async def test_a_cancelled_put_many_writes_nothing_more(tmp_path):
    async def rows():
        yield "a", 1
        asyncio.current_task().cancel()
        await asyncio.sleep(HOUR_S)

    async with neumann.open(tmp_path) as db:
        stop_clock(db)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(db.put_many("t", rows()))

        assert await db.count("t") == 0


def test_batches_shrink_to_the_limit_of_the_node(tmp_path):
    with neumann.sync.open(tmp_path, batch_rows_max=8) as db:
        assert db.put_many("t", numbered(20), expires_in=HOUR_S) == 20
        assert db.update_all("t", lambda n: {"n": n % 2}) == 20
        assert db.expires_in("t", "00019") > 0
        assert db.delete_all("t", where={"n": 1}) == 10


# --- update_all and delete_all --------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "new"), [(1, 1.0), (1, True), ({"a": 1, "b": 2}, {"b": 2, "a": 1})], ids=repr
)
def test_a_change_to_an_equal_value_is_written(db, old, new):
    db.put("t", "k", old)

    assert db.update_all("t", lambda _: new) == 1
    assert repr(db.get("t", "k").value) == repr(new)


@dataclass
class Ticket:
    status: str = "new"
    id: UUID = field(default_factory=uuid4)
    votes: dict[str, int] = field(default_factory=dict)


def test_a_repeated_backfill_writes_nothing(db):
    db.put_many("t", {"a": {}, "b": {"votes": {}, "unknown": 1, "status": "old"}})
    tickets = db.table("t", Ticket)

    assert tickets.update_all(lambda ticket: ticket) == 2
    assert tickets.update_all(lambda ticket: ticket) == 0


def test_a_function_may_reorder_a_dict_of_a_model(db):
    tickets = db.table("t", Ticket)
    tickets.put("a", Ticket(votes={"bob": 1, "ann": 2}))

    def sort_votes(ticket):
        ticket.votes = dict(sorted(ticket.votes.items()))
        return ticket

    assert tickets.update_all(sort_votes) == 1
    assert list(tickets.get("a").value.votes) == ["ann", "bob"]


@pytest.mark.parametrize("model", [None, Ticket])
def test_a_function_without_a_return_changes_nothing(db, model):
    db.put("t", "k", {})
    table = db.table("t", model)

    with pytest.raises(BadInput, match="returned None"):
        table.update_all(lambda _: None)
    with pytest.raises(BadInput, match="returned None"):
        table.update("k", lambda _: None)

    assert values_of(db) == {"k": {}}


def test_a_row_whose_value_is_none_is_not_taken_for_a_missing_one(db):
    db.put("t", "k", None)

    assert db.update_all("t", lambda value: value) == 0
    with pytest.raises(ModelMismatch):
        db.table("t", Ticket).update_all(lambda ticket: ticket or Ticket())


@pytest.mark.parametrize("error", [LookupError(), StopIteration()], ids=repr)
def test_the_exception_of_the_function_says_where_to_resume(db, error):
    db.put_many("t", numbered(PAGE_ROWS + 2))
    stop_clock(db)

    def increment(n):
        if n > PAGE_ROWS:
            raise error
        return n + 1

    with pytest.raises(type(error)) as raised:
        db.update_all("t", increment)

    assert raised.value is error
    assert "'01001'" in error.__notes__[0]
    assert "after='00999'" in error.__notes__[1]
    assert [row.value for row in db.scan("t", start="00999")] == [1000, 1000, 1001]


def test_update_all_resumes_after_an_error_without_changing_a_row_twice(db):
    @dataclass
    class Item:
        price: int

    db.put_many("t", {key: {"price": "high" if n == PAGE_ROWS else 1} for key, n in numbered(PAGE_ROWS + 2)})
    items = db.table("t", Item)

    with pytest.raises(ModelMismatch) as raised:
        items.update_all(lambda item: Item(2 * item.price))
    detail = raised.value.detail
    items.put(detail["key"], Item(1))
    resumed = items.update_all(lambda item: Item(2 * item.price), after=detail["after"])

    assert detail["written"] + resumed == PAGE_ROWS + 2
    assert {value["price"] for value in values_of(db).values()} == {2}


def test_a_result_that_is_too_large_stops_at_its_row(db):
    db.put_many("t", numbered(4))

    with pytest.raises(TooLarge) as raised:
        db.update_all("t", lambda n: bytes(2**21) if n == 2 else -1)

    assert raised.value.detail.items() >= {"key": "00002", "after": "00001", "written": 2}.items()
    assert list(values_of(db).values()) == [-1, -1, 2, 3]


@pytest.mark.parametrize("is_applied", [True, False])
def test_one_row_tells_where_to_resume_after_an_unknown_outcome(db, is_applied):
    db.put_many("t", ((key, 1) for key, _ in numbered(PAGE_ROWS + 2)))
    fail_commit(db, 1, OutcomeUnknown("no response"), is_applied=is_applied)

    with pytest.raises(OutcomeUnknown) as raised:
        db.update_all("t", lambda n: n * 2)
    detail = raised.value.detail
    has_the_change = db.get("t", detail["in_doubt"]).value == 2
    db.update_all("t", lambda n: n * 2, after=detail["in_doubt" if has_the_change else "after"])

    assert set(values_of(db).values()) == {2}


def change_rows_before_the_next_commit(db):
    """Put five rows with `n` = 1. Others write, delete, unselect and extend one each after they are read."""
    keys = ["deleted", "extended", "quiet", "unselected", "written"]
    db.put_many("t", {key: {"n": 1} for key in keys})
    writes = [
        neumann.Delete("t", "deleted"),
        neumann.Extend("t", "extended", db.get("t", "extended").revision, HOUR_S),
        neumann.Put("t", "unselected", {"n": 2}),
        neumann.Put("t", "written", {"n": 1, "by": "another"}),
    ]

    async def commit(real, plain, *more):
        if writes:
            await real(neumann.client.batch_of(writes))
            writes.clear()
        return await real(plain, *more)

    stop_clock(db)
    intercept(db, "commit", commit)


def test_update_all_respects_the_writes_that_follow_its_read(db):
    change_rows_before_the_next_commit(db)

    assert db.update_all("t", lambda value: value | {"seen": True}, where={"n": 1}) == 3

    assert values_of(db) == {
        "extended": {"n": 1, "seen": True},
        "quiet": {"n": 1, "seen": True},
        "unselected": {"n": 2},
        "written": {"n": 1, "by": "another", "seen": True},
    }
    assert db.expires_in("t", "extended") > 0


@pytest.mark.parametrize("key", ["first", "last"])
@pytest.mark.parametrize("write", ["put", "delete", "extend"])
def test_update_all_notices_a_single_write_at_either_end_of_its_batch(db, write, key):
    db.put_many("t", {"first": 1, "last": 1})
    pending = [
        {
            "put": neumann.Put("t", key, 10),
            "delete": neumann.Delete("t", key),
            "extend": neumann.Extend("t", key, db.get("t", key).revision, HOUR_S),
        }[write]
    ]

    def double_after_a_write(value):
        if pending:
            db.batch([pending.pop()])
        return value * 2

    stop_clock(db)
    db.update_all("t", double_after_a_write)

    assert values_of(db).get(key) == {"put": 20, "delete": None, "extend": 2}[write]
    assert bool(db.expires_in("t", key)) == (write == "extend")


def test_update_all_keeps_expiry_without_a_second_attempt(db):
    db.put("t", "permanent", 1)
    db.put("t", "expiring", 1, expires_in=HOUR_S)
    commits = []

    async def count_commit(real, *arguments):
        commits.append(arguments)
        return await real(*arguments)

    stop_clock(db)
    intercept(db, "commit", count_commit)
    db.update_all("t", lambda value: value * 2)

    assert len(commits) == 1
    assert db.expires_in("t", "permanent") is None
    assert 0 < db.expires_in("t", "expiring") <= HOUR_S


def test_delete_all_deletes_only_the_rows_that_still_match(db):
    change_rows_before_the_next_commit(db)

    assert db.delete_all("t", where={"n": 1}) == 3

    assert values_of(db) == {"unselected": {"n": 2}}


def test_a_sync_table_has_in_but_is_no_mapping(db):
    table = db.table("t")

    assert table, "an empty table is true"
    table.put("k", None)
    assert ("k" in table, "other" in table) == (True, False)
    assert db.transact(lambda tx: ("k" in tx.table("t"), "other" in tx.table("t"))) == (True, False)
    with pytest.raises(TypeError):
        len(table)


async def test_an_async_table_refuses_in(tmp_path):
    async with neumann.open(tmp_path) as db:
        with pytest.raises(TypeError, match="await"):
            _ = "k" in db.table("t")
