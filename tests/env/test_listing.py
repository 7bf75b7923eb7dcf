"""The listing of a large directory is reused only while it is certainly current."""

from __future__ import annotations

import os

import pytest

from neumann.env import listing
from neumann.env.disk import RealDisk
from tests.support.polling import wait_until


@pytest.fixture
def reads(monkeypatch):
    """The directories that were read. Each one counts as large."""
    paths, listdir = [], os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: paths.append(path) or listdir(path))
    monkeypatch.setattr(listing, "_LARGE_BYTES", 0)
    return paths


@pytest.mark.integration
def test_a_reused_listing_never_hides_a_change(tmp_path, reads):
    if not os.major(tmp_path.stat().st_dev) or not tmp_path.stat().st_ctime_ns % 10**9:
        pytest.skip("the temporary directory is not on a block device with precise times")
    disk, path = RealDisk(), str(tmp_path)

    def is_reused(expected):
        reads.clear()
        names = disk.list(path)
        assert names == expected
        names.clear()  # The list belongs to the caller.
        return not reads

    (tmp_path / "a").touch()
    wait_until(lambda: is_reused(["a"]), "the listing is reused")
    before = tmp_path.stat()
    (tmp_path / "a").rename(tmp_path / "b")
    os.utime(tmp_path, ns=(before.st_atime_ns, before.st_mtime_ns))  # as `rsync -a` does
    wait_until(lambda: is_reused(["b"]), "the new listing is reused")


@pytest.mark.parametrize(("major", "settled_ns"), [(8, 10**18), (0, -(10**18))], ids=["recent", "network"])
def test_a_directory_whose_times_prove_nothing_is_always_read(
    tmp_path, reads, major, settled_ns, monkeypatch
):
    monkeypatch.setattr(os, "major", lambda _: major)
    monkeypatch.setattr(listing, "_SETTLED_NS", settled_ns)
    for _ in range(2):
        assert RealDisk().list(str(tmp_path)) == []
    assert reads.count(str(tmp_path)) == 2


@pytest.mark.usefixtures("reads")
def test_a_second_change_within_one_timestamp_is_seen(tmp_path, monkeypatch):
    """The file system keeps whole seconds, and the writer is a host whose clock is behind."""
    times = {"st_ctime_ns": 10**18, "st_mtime_ns": 10**18}
    stat = os.stat_result((0, 1, os.makedev(8, 0), *[0] * 7), times)
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", lambda _: stat)
        before = RealDisk().list(str(tmp_path))
        (tmp_path / "a").touch()
        after = RealDisk().list(str(tmp_path))
    assert (before, after) == ([], ["a"])
