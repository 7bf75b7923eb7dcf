"""The typed rows, tuple keys, counter and jobs that an application stored with 0.4.0 are still usable.

In application-v3.1.tar.gz, `data/` is a protected store on its second timeline, and `repo/` is its
repository. The jobs are waiting, delayed, failed, and leased by a dead worker. The expected values below
repeat what the application wrote.
"""

import dataclasses
import enum
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pydantic
import pytest

import neumann.sync
from tests.support.cluster import must

pytestmark = pytest.mark.integration

AT = datetime(2024, 1, 15, 10, 30, 0, 250, tzinfo=UTC)


class State(enum.Enum):
    NEW = "new"
    PAID = "paid"


@dataclasses.dataclass
class Order:
    id: UUID
    total: Decimal
    at: datetime
    state: State
    tags: set[str]
    scan: bytes
    within: timedelta


class User(pydantic.BaseModel):
    email: str = pydantic.Field(alias="mail")
    born: date
    seen: datetime
    credit: Decimal
    token: pydantic.SecretStr


def assert_rows(db):
    orders = db.table("orders", Order)
    for n, row in zip(range(-50, 50), orders.scan(), strict=True):
        key_parts = ("ü ☃", n, AT, UUID(int=7))
        total = Decimal("1.10") * n

        expected = Order(
            id=UUID(int=n + 50),
            total=total,
            at=AT,
            state=State.PAID,
            tags={"a"},
            scan=b"\0\xff",
            within=timedelta(days=1, seconds=2),
        )
        assert row.value == expected
        assert neumann.split_key(row.key) == key_parts
        assert neumann.key(*key_parts) == row.key

    user = User(mail="a@example.org", born=date(1990, 2, 3), seen=AT, credit=Decimal("0.30"), token="t")
    assert db.table("users", User).get("a").value == user
    assert db.increment("counters", "a") == 42


def assert_jobs(db):
    mail = db.queue("mail")
    [failed] = mail.failed()
    assert failed.value == "failed"
    assert "no such address" in failed.error

    # After a retry of the failed job, four jobs can be taken.
    mail.retry(failed.id)
    taken = []
    for _ in range(4):
        with mail.take(wait_s=30) as job:
            taken.append(job.value)
    taken.remove("leased")  # its position depends on when the dead worker's lease expires
    assert taken == ["first", "second", "failed"]
    with pytest.raises(TimeoutError), mail.take(wait_s=0):
        pass  # the delayed job is not due


@pytest.mark.parametrize("is_restored", [False, True])
def test_typed_rows_keys_counters_and_jobs_are_intact(tmp_path, is_restored):
    must(["tar", "-xzf", Path(__file__).with_name("application-v3.1.tar.gz"), "-C", tmp_path])
    directory = tmp_path / ("new" if is_restored else "data")

    with neumann.sync.open(directory, protect=tmp_path / "repo", restore_if_missing=is_restored) as db:
        assert_rows(db)
        assert_jobs(db)
