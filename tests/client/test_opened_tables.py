"""Typed tables, whose values are instances of a class, work however their store or table object was made."""

from dataclasses import dataclass

import pytest

import neumann
import neumann.sync
from neumann.errors import InUse

pytestmark = pytest.mark.integration


@dataclass
class User:
    name: str


def test_sql_knows_a_typed_table_after_a_failed_opening(tmp_path):
    db = neumann.sync.open(tmp_path)
    db.table("users", User)

    # Entering `db` fails, because the directory is already open with other settings.
    with neumann.sync.open(tmp_path, batch_rows_max=3), pytest.raises(InUse), db:
        pass

    try:
        assert db.query("SELECT name FROM users").rows == []
    finally:
        db.close()


def test_a_program_can_construct_a_sync_table(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        assert neumann.SyncTable(db, "users", User).update("a", lambda _: User("Ann")) == User("Ann")


async def test_a_program_can_construct_a_table(tmp_path):
    async with neumann.open(tmp_path) as db:
        assert await neumann.Table(db, "users", User).update("a", lambda _: User("Ann")) == User("Ann")
