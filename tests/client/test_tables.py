"""Tuple keys, paging, typed tables and counters, on every kind of store."""

from __future__ import annotations

import asyncio
import enum
import inspect
import subprocess
import sys
import time
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import neumann
import neumann.sync
from neumann import key, split_key
from neumann.errors import BadInput, ConditionFailed, ModelMismatch

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


class Plan(enum.Enum):
    FREE = "free"
    PAID = "paid"


@dataclass
class User:
    id: UUID
    joined: datetime
    balance: Decimal
    plan: Plan
    photo: bytes = b"\xff"
    visits: dict[int, list[datetime]] = field(default_factory=dict)


class Member(pydantic.BaseModel, strict=True):
    id: UUID
    joined: datetime
    balance: Decimal
    plan: Plan
    photo: bytes = b"\xff"
    visits: dict[int, list[datetime]] = {}


class Login(pydantic.BaseModel):
    name: str = pydantic.Field("nobody", validation_alias="userName")
    password: pydantic.SecretStr
    site: pydantic.HttpUrl


@dataclass
class Account:
    login: Login


FIELDS = {"id": UUID(int=7), "joined": NOON, "balance": Decimal("1.10"), "plan": Plan.PAID}
ANN = User(**FIELDS)


@pytest.fixture(scope="module", params=[False, True], ids=["in-process", "shared"])
def db(request, tmp_path_factory):
    with neumann.sync.open(tmp_path_factory.mktemp("db"), shared=request.param) as store:
        yield store


OFFSETS = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
PARTS = [
    st.text("\0\x01 !,-02ca\uffff\U0001f600", max_size=3),
    st.integers(-(10**26) + 1, 10**26 - 1) | st.integers(-101, 101),
    st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=OFFSETS),
    st.uuids(),
]


@given(st.data())
def test_keys_sort_as_their_tuples_and_split_into_them(data):
    shape = data.draw(st.lists(st.sampled_from(PARTS), min_size=1, max_size=3))
    tuples = data.draw(st.lists(st.tuples(*shape), max_size=8))
    tuples += [one[:-1] for one in tuples]
    keys = sorted((key(*one) for one in tuples), key=str.encode)
    assert [split_key(one) for one in keys] == sorted(tuples) and "\0" not in "".join(keys)
    for one in tuples:
        assert all(key(*other).startswith(key(*one)) == (other[: len(one)] == one) for other in tuples)


def test_the_encoding_of_keys_is_the_documented_one():
    encoded = key("a b", 42, -42, NOON, UUID(int=1))
    assert encoded == "s:a,20b!i:b42!i:Y57!t:2026-01-02T12:00:00.000000Z!u:" + f"{UUID(int=1)}!"


@pytest.mark.parametrize("part", [True, 1.5, None, b"a", datetime(2026, 1, 1), NOON.date(), 10**26, (1,)])
def test_other_parts_are_refused(part):
    with pytest.raises(BadInput):
        key("a", part)


@pytest.mark.parametrize(
    "text", ["plain", "s:a", "s:a b!", "i:b07!", "i:!", "t:2026-01-02!", "x:1!", 5, b"!"]
)
def test_other_keys_are_not_split(text):
    with pytest.raises(BadInput):
        split_key(text)


@pytest.mark.parametrize("reverse", [False, True])
def test_paging_visits_each_row_once(db, reverse):
    keys = ["a", "b", "b\x01", "b\x01\x01", "b" * 1024, "c", "d"]
    db.batch([neumann.Put("pages", one, 0) for one in keys])
    for bounds, expected in [
        ({}, keys),
        ({"prefix": "b"}, keys[1:5]),
        ({"start": "b", "stop": "d"}, keys[1:6]),
    ]:
        seen = [""]
        while page := list(db.scan("pages", after=seen[-1], limit=1, reverse=reverse, **bounds)):
            seen.append(page[0].key)
        assert seen[1:] == sorted(expected, reverse=reverse)
    outside = db.scan("pages", start="c", stop="d", after="z" if reverse else "a", reverse=reverse)
    assert [row.key for row in outside] == ["c"]
    assert not list(db.scan("pages", start="c", stop="d", after="a" if reverse else "z", reverse=reverse))


def test_get_many_keeps_the_order_of_its_keys(db):
    db.batch([neumann.Put("many", str(n), n) for n in range(0, 600, 2)])
    rows = db.get_many("many", (str(n) for n in [*range(600), 4]))
    assert [row and row.value for row in rows] == [None if n % 2 else n for n in range(600)] + [4]
    assert db.get_many("many", []) == []
    with pytest.raises(BadInput):
        db.get_many("many", "12")


@pytest.mark.parametrize("model", [User, Member])
def test_a_model_is_stored_as_a_plain_map(db, model):
    users, ann = db.table(model.__name__, model), model(**FIELDS, visits={1: [NOON]})
    revision = users.put("ann", ann, if_absent=True)
    assert users.get("ann")[:4] == (users.name, "ann", ann, revision) and users.get("bob") is None
    assert db.get(users.name, "ann").value == {
        "id": str(UUID(int=7)),
        "joined": "2026-01-02T12:00:00Z",
        "balance": "1.10",
        "plan": "paid",
        "photo": b"\xff",
        "visits": {1: ["2026-01-02T12:00:00Z"]},
    }
    assert users.update("bob", lambda old: old or ann) == ann
    assert [row.key for row in users.scan(after="ann")] == ["bob"]
    with pytest.raises(ConditionFailed):
        users.delete("bob", if_revision=revision)
    users.delete("bob")
    assert [row and row.value for row in users.get_many(["bob", "ann"])] == [None, ann]


def test_secrets_and_aliases_of_a_nested_pydantic_model_survive(db):
    account = Account(Login(userName="ann", password="hunter2", site="https://example.com/"))
    db.table("accounts", Account).put("ann", account)
    assert db.table("accounts", Account).get("ann").value == account


@pytest.mark.parametrize("model", [User, Member])
def test_a_row_that_does_not_fit_raises_with_its_key(db, model):
    db.put("misfits", "bob", {"id": 5})
    users = db.table("misfits", model)
    for read in (lambda: users.get("bob"), lambda: list(users.scan()), lambda: users.update("bob", id)):
        with pytest.raises(ModelMismatch) as raised:
            read()
        assert raised.value.detail == {"table": "misfits", "key": "bob"}


@pytest.mark.parametrize("value", [replace(ANN, joined="soon"), replace(ANN, plan=Path()), FIELDS, None])
def test_a_value_that_could_not_be_read_is_not_written(db, value):
    with pytest.raises(ModelMismatch):
        db.table("refused", User).put("ann", value)
    assert db.get("refused", "ann") is None


@pytest.mark.parametrize("model", [dict, ANN, "User"])
def test_other_models_are_refused(db, model):
    with pytest.raises(BadInput):
        db.table("users", model)


def test_a_plain_put_names_the_field_that_it_refuses(db):
    with pytest.raises(BadInput) as raised:
        db.put("plain", "ann", {"name": "ann", "visits": [{"at": 1}, {"at": NOON}]})
    assert raised.value.detail == {"field": "visits[1].at"} and "db.table(" in raised.value.remedy
    cycle = []
    cycle.append(cycle)
    with pytest.raises(BadInput):
        db.put("plain", "ann", cycle)


async def test_the_async_table(tmp_path):
    async with neumann.open(tmp_path) as db:
        users = db.table("users", User)
        await users.put("ann", ANN)
        free = await users.update("ann", lambda user: replace(user, plan=Plan.FREE))
        assert free.plan is Plan.FREE and (await users.get("ann")).value == free
        assert [row async for row in users.scan()] == await users.get_many(["ann"])
        await users.delete("ann")
        assert await users.get("ann") is None


def test_both_tables_have_the_parameters_of_the_store():
    for name in ("get", "get_many", "put", "delete", "update", "scan"):
        store, *tables = (
            [(one.name, one.default) for one in inspect.signature(getattr(cls, name)).parameters.values()]
            for cls in (neumann.Store, neumann.Table, neumann.SyncTable)
        )
        assert tables == [store[:1] + store[2:]] * 2


@pytest.mark.slow
def test_a_type_checker_knows_the_values(tmp_path):
    (tmp_path / "program.py").write_text("""
from dataclasses import dataclass
from typing import Any, assert_type
import neumann, neumann.sync

@dataclass
class User:
    email: str

async def use(db: neumann.Store, blocking: neumann.sync.Store, plain: neumann.Row) -> None:
    assert_type(plain.value, Any)
    if row := await db.table("users", User).get(neumann.key(1)):
        assert_type(row.value, User)
    for row in blocking.table("users", User).scan():
        assert_type(row.value, User)
    await db.table("users", User).put("a", "text")  # type: ignore[arg-type]
""")
    command = [sys.executable, "-m", "mypy", "--strict", tmp_path / "program.py"]
    done = subprocess.run(command, cwd=Path(neumann.__file__).parents[1], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_a_counter(db):
    assert [db.increment("counters", "a"), db.increment("counters", "a", -5)] == [1, -4]
    for value in ("1", 1.0, True, None):
        db.put("counters", "other", value)
        with pytest.raises(BadInput):
            db.increment("counters", "other")
    for wrong in ({"by": 1.5}, {"by": True}, {"by": None}, {"expires_in": 0}):
        with pytest.raises(BadInput):
            db.increment("counters", "a", **wrong)
    assert db.get("counters", "a").value == -4


def test_only_an_expiry_that_the_row_still_has_is_kept(db):
    for name in ("kept", "updated", "rewritten", "extended"):
        revision = db.put("expiring", name, 0, expires_in=3)
    db.batch([neumann.Extend("expiring", "extended", revision, 600)])
    db.update("expiring", "updated", lambda n: n + 1)
    db.put("expiring", "rewritten", 0)
    db.put("expiring", "permanent", 0)
    for name in ("rewritten", "extended", "permanent"):
        db.increment("expiring", name, expires_in=0.01)
    db.update("expiring", "kept", lambda n: (n or 0) + 1, keep_expiry=True)
    db.increment("expiring", "last", expires_in=3)
    while db.get("expiring", "last"):
        time.sleep(0.05)
    assert [row.key for row in db.scan("expiring")] == ["extended", "permanent", "rewritten", "updated"]


async def test_continuous_writes_do_not_postpone_the_expiry(tmp_path):
    async with neumann.open(tmp_path) as db, asyncio.timeout(60):
        started_s, count = time.monotonic(), await db.increment("rates", "ann", expires_in=0.5)
        while (following := await db.increment("rates", "ann", expires_in=0.5)) > 1:
            assert following == (count := count + 1)
        assert time.monotonic() - started_s >= 0.5
        while await db.tables():
            await asyncio.sleep(0.05)


async def test_a_kept_expiry_counts_from_the_first_write_after_a_restart(tmp_path):
    async with neumann.open(tmp_path) as db:
        await db.increment("rates", "ann", expires_in=2)
        ends_ns = (await db.get("rates", "ann")).time_ns + 2 * 10**9
        while time.time_ns() < ends_ns - 10**9:
            await asyncio.sleep(0.05)
        await db.update("rates", "ann", lambda n: n + 1, keep_expiry=True)
    await asyncio.sleep((ends_ns - time.time_ns()) / 1e9 + 0.01)
    async with neumann.open(tmp_path) as db:
        assert await db.get("rates", "ann") is None
