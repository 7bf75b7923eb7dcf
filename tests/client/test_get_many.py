"""What `get_many` costs the node. tests/contract/test_rows.py checks its results."""

from random import Random

import pytest

import neumann.sync

pytestmark = pytest.mark.integration


def test_the_order_of_the_keys_does_not_change_how_many_blocks_are_read(tmp_path):
    """Bug: keys in random order read a block for almost each row, if the cache was smaller than the rows."""
    keys = [f"{number:04}" for number in range(3000)]
    shuffled = Random(0).sample(keys, len(keys))
    with neumann.sync.open(tmp_path) as db:
        db.batch([neumann.Put("t", key, key * 100) for key in keys])
        db.snapshot()

    def blocks_read(wanted):
        with neumann.sync.open(tmp_path, cache_bytes_max=256 * 1024) as db:
            cache = db.transport.inner.node.replica.store.cache
            misses_before = cache.misses
            assert [row.key for row in db.get_many("t", wanted)] == wanted
            return cache.misses - misses_before

    assert 0 < blocks_read(shuffled) == blocks_read(keys)
