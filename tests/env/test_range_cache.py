"""`RangeCache` returns the bytes of its file, downloads none twice, and needs few requests for many."""

import random
from contextlib import closing

import pytest

from neumann.env.range_cache import RangeCache

DATA = random.Random(1).randbytes(12 * 2**20 + 123)
READ_BYTES = 20_000


class Counted:
    def __init__(self):
        self.sizes = []
        self.error = None

    def pread(self, length, offset):
        if self.error:
            raise self.error
        self.sizes.append(len(data := DATA[offset : offset + length]))
        return data

    def size(self):
        return len(DATA)

    def close(self):
        pass


@pytest.mark.parametrize("order", [list.sort, list.reverse, random.Random(2).shuffle])
def test_reading_everything_twice(order):
    offsets = list(range(0, len(DATA) + READ_BYTES, READ_BYTES))
    order(offsets)
    with closing(RangeCache(remote := Counted())) as file:
        for offset in offsets * 2:
            assert file.pread(READ_BYTES, offset) == DATA[offset : offset + READ_BYTES]
    assert sum(remote.sizes) == len(DATA) and len(remote.sizes) < 60


def test_a_failed_download_is_repeated():
    with closing(RangeCache(remote := Counted())) as file:
        remote.error = ConnectionError()
        with pytest.raises(ConnectionError):
            file.pread(10, 5)
        remote.error = None
        assert file.pread(10, 5) == DATA[5:15]
    assert sum(remote.sizes) < 100_000
