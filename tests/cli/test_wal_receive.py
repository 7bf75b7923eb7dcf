"""`neumann-admin wal-receive` streams the log of a cluster with TLS and tokens, and survives an outage.

It writes the newest entries to `*.part` files in the archive.
"""

import os

import pytest

from tests.support.cluster import BIN, Cluster
from tests.support.process import Process

pytestmark = pytest.mark.integration


@pytest.mark.release("procedures")
def test_it_warns_without_a_leader_and_then_continues(tmp_path):
    archive = tmp_path / "wal"
    archive.mkdir()

    def has_received():
        return any(b"after the outage" in path.read_bytes() for path in archive.glob("*.part"))

    with Cluster(tmp_path, is_closed=True) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        survivor, *others = cluster.members

        # Without a quorum, the receiver warns.
        for member in others:
            member.kill()
        command = [BIN / "neumann-admin", "wal-receive", archive, "--quiet", "--status-interval", "0"]
        receiver = Process("wal-receive", command, tmp_path / "output", {**os.environ, **survivor.environ})
        try:
            receiver.wait_until(lambda: "warning:" in receiver.log_tail(), 60, "warning")

            # Once the other nodes are back, it receives new writes.
            cluster.start()
            survivor.must_request("PUT", "/kv/t/k", "after the outage")
            receiver.wait_until(has_received, 60, "up to date")
        finally:
            code = receiver.stop()
        assert code == 0
