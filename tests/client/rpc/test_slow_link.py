"""A write that needs longer than one attempt's timeout to reach the server still succeeds.

`Relay` is a TCP proxy that limits the bandwidth.
"""

import pytest

import neumann.sync
from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.relay import Direction, Relay

pytestmark = pytest.mark.integration


def test_a_large_write_gets_more_time_and_is_applied_once(tmp_path, monkeypatch):
    monkeypatch.setattr("neumann.client.rpc.transport.ATTEMPT_S", 0.1)
    value = bytes(500_000)  # 0.25 s on this link

    with Cluster(tmp_path, ids=("n1",), sections=ONE_LEADER, is_closed=False) as cluster:
        cluster.start("--bootstrap")
        port = int(cluster.contact.rpartition(":")[2])
        with (
            Relay(port, up=Direction(bytes_per_s=2_000_000)) as relay,
            neumann.sync.connect(relay.address, timeout_s=30) as db,
        ):
            revision = db.put("t", "k", value)

            row = db.get("t", "k")
            assert (row.value, row.revision) == (value, revision)
            assert relay.up.carried_bytes > len(value)
