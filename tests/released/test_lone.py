"""Today's code continues the protected stores without peers that 0.17.0 wrote.

`closed/` was closed. `killed/` is its copy from just before that, with an open writer record. Each has its
repository beside it, with the record of the log's end. No store has used `unused-repo/`.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pytest

import neumann.sync
from neumann.errors import ArchiveGap
from tests.released.stores import rows
from tests.support.cluster import must

pytestmark = pytest.mark.integration


@dataclass
class Order:
    total: Decimal
    at: datetime


ORDERS = {
    f"o{hour}": Order(Decimal(total), datetime(2024, 1, 15, hour, tzinfo=UTC))
    for hour, total in enumerate(["9.50", "250.00", "31.10"])
}


@pytest.fixture
def stored(tmp_path):
    must(["tar", "-xzf", Path(__file__).with_name("lone-v4.9.tar.gz"), "--no-same-owner", "-C", tmp_path])
    return tmp_path


def assert_has_orders(db):
    assert {row.key: row.value for row in db.table("orders", Order).scan()} == ORDERS
    assert db.query("SELECT key, total FROM orders WHERE total > 100").rows == [("o1", "250.00")]


@pytest.mark.parametrize("name", ["closed", "killed"])
def test_the_store_continues_and_its_repository_restores_every_row(stored, name):
    repository = stored / f"{name}-repo"

    with neumann.sync.open(stored / name, protect=repository) as db:
        assert_has_orders(db)
        db.put("later", "row", 1)

    with neumann.sync.open(stored / "new", protect=repository, restore_if_missing=True) as db:
        assert_has_orders(db)
        assert rows(db, "later") == {"row": 1}
    assert neumann.Repository(repository).verify("restore").ok


def test_the_unused_repository_takes_a_new_store(stored):
    with neumann.sync.open(stored / "new", protect=stored / "unused-repo", restore_if_missing=True) as db:
        db.put("first", "row", 1)

    with neumann.Repository(stored / "unused-repo").open_at("latest") as past:
        assert rows(past, "first") == {"row": 1}


def test_the_record_of_the_logs_end_still_shows_a_lost_segment(stored):
    *_, last_sealed = sorted((stored / "closed-repo/wal").glob("*.wal"))
    last_sealed.unlink()

    with pytest.raises(ArchiveGap):
        neumann.Repository(stored / "closed-repo").restore(stored / "less", until="latest")
