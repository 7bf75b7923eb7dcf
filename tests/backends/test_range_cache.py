"""`RangeCache` reads a remote file correctly, downloads no byte twice, and needs few round trips.

`bucket` is a local S3 server that counts requests and bytes. `file` is a `RangeCache` of its only object,
which contains `data`.
"""

import random
from contextlib import closing

import pytest

from neumann.backends.range_cache import RangeCache
from neumann.backends.router import Backends
from neumann.env.disk import RealDisk
from neumann.errors import ColdObject
from tests.support.bucket import LOCATION, serving

pytestmark = pytest.mark.integration

SIZE = 24 * 2**20 + 123
READ_BYTES = 20_000


@pytest.fixture(scope="module")
def data():
    return random.Random(1).randbytes(SIZE)


@pytest.fixture
def bucket(tmp_path, monkeypatch, data):
    (tmp_path / "file").write_bytes(data)
    with serving(tmp_path) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        yield bucket


@pytest.fixture
def file(bucket):
    with closing(Backends(RealDisk())) as files, closing(RangeCache(files, f"{LOCATION}/file")) as file:
        yield file


@pytest.mark.parametrize("order", [list.sort, list.reverse, random.Random(2).shuffle])
def test_reading_everything_twice(order, file, bucket, data):
    offsets = list(range(0, SIZE + READ_BYTES, READ_BYTES))
    order(offsets)

    reads_that_waited = 0
    for offset in offsets * 2:
        requests_before = bucket.requests
        assert file.pread(READ_BYTES, offset) == data[offset : offset + READ_BYTES]
        reads_that_waited += bucket.requests > requests_before

    assert bucket.sent_bytes == SIZE
    assert reads_that_waited < 50


def test_a_scan_has_several_ranges_in_flight(file, bucket):
    for offset in range(0, SIZE, READ_BYTES):
        bucket.latency_s = 0.3 if offset > SIZE / 4 else 0
        file.pread(READ_BYTES, offset)

    assert bucket.peak > 1  # concurrent requests


def test_a_few_scattered_reads_download_little(file, bucket):
    for offset in range(0, SIZE, SIZE // 10):
        file.pread(READ_BYTES, offset)

    assert bucket.sent_bytes < SIZE / 20


def test_a_failed_download_is_repeated(file, bucket, data):
    bucket.cold.add("file")  # An object in cold storage cannot be downloaded.
    with pytest.raises(ColdObject):
        file.pread(10, 5)

    bucket.cold.clear()
    assert file.pread(10, 5) == data[5:15]
    assert bucket.sent_bytes < 100_000
