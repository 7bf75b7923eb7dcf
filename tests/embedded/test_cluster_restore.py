"""With `restore_if_missing` and `peers`, a cluster whose directories are all empty restores itself."""

import contextlib
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann.sync
from neumann.errors import Unavailable
from tests.support import bucket as buckets
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.integration

VALUE = os.urandom(1_000_000)
WAIT_S = 10


def test_a_cluster_that_has_lost_all_directories_restores_itself(tmp_path):
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}
    settings = {
        "peers": peers,
        "protect": created(tmp_path / "backups"),
        "restore_if_missing": True,
        "wait_s": 0,
    }
    # The first round starts a new cluster. The second starts without directories, and finds the row.
    for expected in ([], ["kept"]):
        with contextlib.ExitStack() as stack:
            stores = [
                stack.enter_context(
                    neumann.sync.open(tmp_path / name, node_id=name, listen=address, **settings)
                )
                for name, address in peers.items()
            ]
            for db in stores:
                db.ready(120)
                assert [row.value for row in db.scan("t")] == expected

            db.put("t", "k", "kept")
            db.wait_protected(timeout_s=120)

        for name in peers:
            shutil.rmtree(tmp_path / name)


@pytest.fixture
def slow_bucket(tmp_path, monkeypatch):
    """A local S3 server whose speed a test can limit. It holds a backup of 1 MB, which is one request."""
    repo = tmp_path / "bucket/repo"
    repo.parent.mkdir()
    with neumann.sync.open(
        tmp_path / "old", protect=created(repo), node_id="a", backup_every=0, timeout_s=60
    ) as db:
        db.put("t", "k", VALUE)
        db.backup(repo)
        db.put("t", "other", 0)
        db.backup(repo)
    with buckets.serving(repo.parent) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        yield bucket


def test_open_waits_on_every_member_for_a_restore_that_makes_progress(tmp_path, slow_bucket):
    """Bug: a restore that took longer than `wait_s` was discarded at each start."""
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}
    settings = {"peers": peers, "protect": f"{buckets.LOCATION}/repo", "restore_if_missing": True}
    # The download takes longer than WAIT_S.
    slow_bucket.bytes_per_s = len(VALUE) / (1.5 * WAIT_S)

    def open_member(name: str, wait_s: float) -> neumann.sync.Store:
        return neumann.sync.open(tmp_path / name, node_id=name, listen=peers[name], wait_s=wait_s, **settings)

    with open_member("a", 0) as first, open_member("b", 0), ThreadPoolExecutor(2) as pool:
        # Wait until the download of a table file has begun.
        deadline = time.monotonic() + 200
        while not any(key.endswith(".table") for key in [*slow_bucket.downloads]):
            assert time.monotonic() < deadline, "the restore does not begin"
            time.sleep(0.05)

        # While the download is stalled, `open` gives up after its `wait_s`.
        with slow_bucket.lock, pytest.raises(Unavailable):
            open_member("b", 2)

        # While it advances, `open` keeps waiting on both members, but `ready` keeps its time limit.
        waiting = [pool.submit(open_member, name, WAIT_S) for name in peers]
        with pytest.raises(Unavailable):
            first.ready(2)
        for opened in waiting:
            with opened.result() as db:
                slow_bucket.bytes_per_s = 0  # no limit
                assert db.get("t", "k").value == VALUE
