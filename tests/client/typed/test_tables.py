"""Tuple keys, the signatures and types of typed tables, and the expiry of updated rows and counters.

`key(*parts)` encodes a tuple as a string that sorts like the tuple, and `split_key` decodes it.
"""

import asyncio
import inspect
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

import neumann
import neumann.sync
from neumann import key, split_key
from neumann.errors import BadInput

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


@pytest.fixture(scope="module", params=[False, True], ids=["in-process", "shared"])
def db(request, tmp_path_factory):
    with neumann.sync.open(tmp_path_factory.mktemp("db"), shared=request.param) as store:
        yield store


OFFSETS = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))  # under a day
PART_STRATEGIES = [
    st.text("\0\x01 !,-02ca\uffff\U0001f600", max_size=3),
    st.integers(-(10**26) + 1, 10**26 - 1) | st.integers(-101, 101),
    st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=OFFSETS),
    st.uuids(),
]


@pytest.mark.integration
@given(st.data())
def test_keys_sort_as_their_tuples_and_split_into_them(data):
    shape = data.draw(st.lists(st.sampled_from(PART_STRATEGIES), min_size=1, max_size=3))
    tuples = data.draw(st.lists(st.tuples(*shape), max_size=8))
    tuples += [parts[:-1] for parts in tuples]

    keys = sorted((key(*parts) for parts in tuples), key=str.encode)

    assert [split_key(encoded) for encoded in keys] == sorted(tuples)
    assert "\0" not in "".join(keys)
    # One key is a prefix of another exactly if its tuple is.
    for prefix in tuples:
        for parts in tuples:
            is_prefix = parts[: len(prefix)] == prefix
            assert key(*parts).startswith(key(*prefix)) == is_prefix


def test_the_encoding_of_keys_is_the_documented_one():
    encoded = key("a b", 42, -42, NOON, UUID(int=1))
    assert encoded == "s:a,20b!i:b42!i:Y57!t:2026-01-02T12:00:00.000000Z!u:" + f"{UUID(int=1)}!"


@pytest.mark.parametrize(
    "part",
    [True, 1.5, None, b"a", datetime(2026, 1, 1), NOON.date(), 10**26, (1,)],
    ids=["bool", "float", "None", "bytes", "no time zone", "date", "too large", "tuple"],
)
def test_other_parts_are_refused(part):
    with pytest.raises(BadInput):
        key("a", part)


@pytest.mark.parametrize(
    "text", ["plain", "s:a", "s:a b!", "i:b07!", "i:!", "t:2026-01-02!", "x:1!", 5, b"!"]
)
def test_other_keys_are_not_split(text):
    with pytest.raises(BadInput):
        split_key(text)


def test_both_tables_have_the_parameters_of_the_store():
    def parameters_of(method):
        return [(name, parameter.default) for name, parameter in inspect.signature(method).parameters.items()]

    for name in [name for name in vars(neumann.Table) if not name.startswith("_")]:
        self_parameter, _table_parameter, *others = parameters_of(getattr(neumann.Store, name))
        assert parameters_of(getattr(neumann.Table, name)) == [self_parameter, *others]
        assert parameters_of(getattr(neumann.SyncTable, name)) == [self_parameter, *others]


@pytest.mark.release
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
    blocking.table("users", User).put_many({"a": "text"})  # type: ignore[arg-type]
    assert_type(blocking.table("pages"), neumann.SyncTable[Any])
""")
    command = [sys.executable, "-m", "mypy", "--strict", tmp_path / "program.py"]
    mypy = subprocess.run(command, cwd=Path(neumann.__file__).parents[1], capture_output=True, text=True)
    assert mypy.returncode == 0, mypy.stdout


@pytest.mark.integration
def test_only_an_expiry_that_the_row_still_has_is_kept(db):
    # Four rows expire in three seconds. One is then extended, and two lose their expiry by a write.
    for name in ("kept", "updated", "rewritten", "extended"):
        revision = db.put("expiring", name, 0, expires_in=3)
    db.batch([neumann.Extend("expiring", "extended", revision, 600)])
    db.update("expiring", "updated", lambda n: n + 1, keep_expiry=False)
    db.put("expiring", "rewritten", 0)
    db.put("expiring", "permanent", 0)

    # The `expires_in` of an increment does not apply to an existing row.
    for name in ("rewritten", "extended", "permanent"):
        db.increment("expiring", name, expires_in=0.01)
    db.update("expiring", "kept", lambda n: (n or 0) + 1, keep_expiry=True)

    # Wait for a row that expires after all the three-second ones.
    db.increment("expiring", "last", expires_in=3)
    while db.get("expiring", "last"):
        time.sleep(0.05)
    assert [row.key for row in db.scan("expiring")] == ["extended", "permanent", "rewritten", "updated"]


@pytest.mark.integration
async def test_continuous_writes_do_not_postpone_the_expiry(tmp_path):
    async with neumann.open(tmp_path) as db, asyncio.timeout(60):
        started_s = time.monotonic()
        count = await db.increment("rates", "ann", expires_in=0.5)

        # Count until the row has expired, and the counter starts again at 1.
        while (following := await db.increment("rates", "ann", expires_in=0.5)) > 1:
            count += 1
            assert following == count
        assert time.monotonic() - started_s >= 0.5

        # The new row expires too.
        while await db.tables():
            await asyncio.sleep(0.05)
