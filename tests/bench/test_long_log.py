"""A repetition of the shop's recorded log has the effect of the recording, on other rows."""

import pytest

import neumann
from bench.harness.shop_repositories import LONGEST, MISTAKES, RECORDED, prepare
from neumann.format.command import EXPIRY_TABLE
from tests.support import shop

pytestmark = pytest.mark.release("benchmarks")

ROWS, VISITS = 200, 40


def test_every_condition_has_the_outcome_of_the_recording(tmp_path):
    made = prepare(tmp_path / "shop", ROWS, VISITS, backup_log_bytes=5_000_000)
    log = made.logs[LONGEST]
    visits = log.writes // shop.WRITES_PER_VISIT
    assert log.size_bytes >= 5_000_000 / 8 > made.logs[RECORDED].size_bytes
    repo = neumann.Repository(made.root / LONGEST)
    assert repo.verify().ok
    assert len(list(repo.diff(*log.mistake))) == MISTAKES
    with repo.open_at("latest") as past:
        assert {key: past.get(shop.ORDERS, key).revision for key in log.revisions} == log.revisions
        counts = {table: len(list(past.scan(table))) for table in past.tables()}
    assert counts == {shop.ORDERS: ROWS + visits * 19 // 20, shop.SESSIONS: visits, EXPIRY_TABLE: visits}
    assert prepare(made.root, ROWS, VISITS, backup_log_bytes=5_000_000) == made
