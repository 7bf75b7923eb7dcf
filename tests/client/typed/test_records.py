"""A typed write records its model in the store, where every reader's SQL finds it.

tests/storage/query/test_recorded.py has what a record means. Without one, LARGEST is refused.
"""

import asyncio
import logging
import pickle
from dataclasses import dataclass, make_dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import pytest
from pydantic import AliasChoices, BaseModel, Field

import neumann
import neumann.sync
from neumann.errors import BadInput, ConditionFailed, Forbidden
from neumann.format.command import MODELS_TABLE
from tests.campaigns.transactions.client import SimClient
from tests.client.queues.simulating import simulate
from tests.support.cluster import BIN, must
from tests.support.repositories import created


@dataclass
class Order:
    total: Decimal


LARGEST = "SELECT key FROM orders ORDER BY total DESC LIMIT 1"
SMALL, LARGE = Order(Decimal("9.50")), Order(Decimal("250.00"))


async def test_each_async_write_records_its_model(tmp_path):
    async def put(tx):
        tx.table("tx_put", Order).put("a", SMALL)

    async def update(tx):
        await tx.table("tx_update", Order).update("a", lambda _: SMALL)

    async with neumann.open(tmp_path) as db:
        await db.table("put", Order).put("a", SMALL)
        await db.table("update", Order).update("a", lambda _: SMALL)
        await db.transact(put)
        await db.transact(update)

        assert [row.key async for row in db.scan(MODELS_TABLE)] == ["put", "tx_put", "tx_update", "update"]


def test_each_sync_write_records_its_model(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        db.table("put", Order).put("a", SMALL)
        db.table("update", Order).update("a", lambda _: SMALL)
        db.transact(lambda tx: tx.table("tx_put", Order).put("a", SMALL))
        db.transact(lambda tx: tx.table("tx_update", Order).update("a", lambda _: SMALL))

        assert [row.key for row in db.scan(MODELS_TABLE)] == ["put", "tx_put", "tx_update", "update"]


def test_only_a_successful_write_with_a_new_description_records(tmp_path):
    def abandoned(tx):
        tx.table("orders", Order).put("a", SMALL)
        raise KeyError

    with neumann.sync.open(tmp_path) as db:
        orders = db.table("orders", Order)
        orders.get("a")
        db.query(LARGEST)
        with pytest.raises(ConditionFailed):
            orders.put("a", SMALL, if_revision=1)
        with pytest.raises(KeyError):
            db.transact(abandoned)
        assert db.tables() == []

        revision = orders.put("a", SMALL)
        assert db.get(MODELS_TABLE, "orders").revision > revision

    with neumann.sync.open(tmp_path) as db:
        assert db.table("orders", Order).put("b", LARGE) == db.index()


def test_a_deleted_record_is_replaced_by_the_next_writer(tmp_path):
    """This is how the guide resets a record, so that a Decimal can become a str."""
    with neumann.sync.open(tmp_path) as db:
        db.table("orders", Order).put("small", SMALL)
        db.delete(MODELS_TABLE, "orders")

    TextOrder = make_dataclass("TextOrder", [("total", str)])
    with neumann.sync.open(tmp_path) as db:
        db.transact(lambda tx: tx.table("orders", TextOrder).put("large", TextOrder("250.00")))
        assert db.query(LARGEST).rows == [("small",)]


def test_any_replaces_no_recorded_type_but_a_number_does(tmp_path):
    """Bug: after a script had written with `Any`, SQL compared the application's prices and times as text."""
    with neumann.sync.open(tmp_path) as db:
        db.table("orders", Order).put("small", SMALL)
        kinds = []
        for annotation in (Any, int):
            model = make_dataclass("Script", [("total", annotation)])
            db.table("orders", model).put("large", model(250))
            kinds.append(db.get(MODELS_TABLE, "orders").value["total"]["kind"])

    assert kinds == ["decimal", ""]


def test_a_record_that_is_too_large_does_not_fail_the_write(tmp_path, caplog):
    class Page(BaseModel):
        body: str = Field(validation_alias=AliasChoices("body", "x" * 2_000_000))  # only in the record

    with neumann.sync.open(tmp_path) as db, caplog.at_level(logging.WARNING, "neumann.client"):
        db.table("pages", Page).put("a", Page(body="short"))
        assert db.tables() == ["pages"]
    assert "pages" in caplog.text


@pytest.mark.integration
def test_the_record_keeps_the_order_of_writes_and_merges_concurrent_models():
    async def script(db, _):
        orders = db.table("orders", Order)
        await asyncio.gather(orders.put("gone", SMALL), orders.delete("gone"))
        assert await orders.get("gone") is None

        fields = [f"f{number}" for number in range(16)]
        writes = []
        for name in fields:
            model = make_dataclass("Narrow", [(name, int, 0)])
            writes.append(SimClient(db.world, name).table("orders", model).put(name, model()))
        await asyncio.gather(*writes)
        assert set((await db.get(MODELS_TABLE, "orders")).value) == {"total", *fields}

    simulate(script)


@pytest.mark.parametrize("crashes_first", [False, True], ids=["after the record", "before the record"])
def test_the_record_survives_a_failover(crashes_first):
    async def script(db, _):
        world, send = db.world, db.send
        await db.put("orders", "large", {"total": "250.00"})

        async def crash_before_the_record(address, method, params):
            if MODELS_TABLE in params:
                db.send = send
                world.crash(world.leading())
            return await send(address, method, params)

        if crashes_first:
            db.send = crash_before_the_record
        await db.table("orders", Order).put("small", SMALL)
        if not crashes_first:
            world.crash(world.leading())

        assert db.send == send
        assert (await SimClient(world, "reader").query(LARGEST)).rows == [("large",)]

    simulate(script)


def test_the_next_write_repeats_a_record_that_has_failed():
    async def script(db, _):
        send = db.send

        async def refuse_the_record(address, method, params):
            if MODELS_TABLE in params:
                raise Forbidden("the token was revoked")
            return await send(address, method, params)

        orders = db.table("orders", Order)
        db.send = refuse_the_record
        await orders.put("small", SMALL)
        db.send = send
        assert await db.tables() == ["orders"]

        await orders.put("large", LARGE)
        assert await db.tables() == [MODELS_TABLE, "orders"]

    simulate(script)


@pytest.mark.integration
def test_a_restore_and_a_past_state_have_the_record_of_their_time(tmp_path):
    repository = neumann.Repository(created(tmp_path / "backups"))
    with neumann.sync.open(tmp_path / "data", protect=tmp_path / "backups") as db:
        db.wait_protected()
        db.put("orders", "small", {"total": "9.50"})
        plain = db.put("orders", "large", {"total": "250.00"})
        db.table("orders", Order).put("small", Order(Decimal("9.75")))
        typed = db.index()

    with repository.open_at(plain) as past, pytest.raises(BadInput, match="CAST"):
        past.query(LARGEST)
    with repository.open_at(typed) as past:
        assert past.query("SELECT key FROM orders WHERE total > ?", [Decimal(100)]).rows == [("large",)]

    # The record is no change of the application.
    assert [(change.table, change.key) for change in repository.diff(since=plain)] == [("orders", "small")]

    repository.restore(tmp_path / "data", until="latest")
    with neumann.sync.open(tmp_path / "data", protect=tmp_path / "backups") as db:
        assert db.query(LARGEST).rows == [("large",)]


@pytest.mark.release
def test_an_export_of_all_tables_carries_the_record(tmp_path):
    admin, exported = BIN / "neumann-admin", tmp_path / "all.jsonl"
    with neumann.sync.open(tmp_path / "data") as db:
        db.table("orders", Order).put("small", SMALL)
        db.table("orders", Order).put("large", LARGE)
        tables = db.tables()
    must([admin, "export", *tables, "--data-dir", tmp_path / "data", "--output", exported])

    with neumann.sync.open(tmp_path / "copy", shared=True) as db:
        must([admin, "--data-dir", tmp_path / "copy", "import", exported])
        assert db.query(LARGEST).rows == [("large",)]

        # The guide prints this command to reset a record.
        must([admin, "--data-dir", tmp_path / "copy", "delete", MODELS_TABLE, "orders"])
        assert db.tables() == ["orders"]


class Color(Enum):
    RED = "red"


def test_a_parameter_can_have_the_type_of_a_field(tmp_path):
    """Bug: SQL refused a date and a UUID, although `find` compares them."""
    values = {
        "day": date(2024, 1, 15),
        "guest": UUID(int=7),
        "length": timedelta(minutes=90),
        "color": Color.RED,
    }
    Booking = make_dataclass("Booking", [(name, type(value)) for name, value in values.items()])

    with neumann.sync.open(tmp_path) as db:
        db.table("bookings", Booking).put("a", Booking(**values))
        sql = "SELECT key FROM bookings WHERE (day, guest, length, color) = (:day, :guest, :length, :color)"
        assert db.query(sql, values).rows == [("a",)]


def test_a_result_is_a_sequence_of_its_rows(tmp_path):
    """Bug: every result was true, and had three items: its columns, its rows and its index."""
    with neumann.sync.open(tmp_path) as db:
        empty = db.query("SELECT 1 AS one WHERE 0")
        result = db.query("VALUES (1), (2)")
        assert (empty.columns, empty.rows, empty.index) == (["one"], [], db.index())

    assert not empty
    assert list(empty) == []
    assert len(result) == 2
    assert list(result) == [(1,), (2,)]
    assert result[-1] == (2,)
    assert result[:1] == [(1,)]
    assert pickle.loads(pickle.dumps(result)) == result
