"""The bytes that the benchmark attributes to a snapshot."""

import pytest

from bench import snapshot_cost
from bench.harness.stage import Stage

pytestmark = pytest.mark.integration


def test_the_bytes_include_the_changed_rows(tmp_path):
    """Bug: the new table file was left out if it had reused the inode of a deleted file."""
    figures = snapshot_cost.measure(Stage(tmp_path, rounds=1, quick=True)).to_json()["ours"]
    random_bytes = 10_000 * 49
    assert min(figures["bytes_at_10000"], figures["bytes_at_100000"]) > random_bytes
