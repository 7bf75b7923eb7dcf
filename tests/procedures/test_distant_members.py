"""Server processes keep their leader on slow links, which `Links` simulates with relays between them.

tests/node/replica/test_distance.py checks the delays, in virtual time.
"""

import os

import pytest

from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.distant import Links

pytestmark = pytest.mark.release("procedures")

_VALUE_BYTES = 900_000
_TRANSFER_S = 2.3 * ONE_LEADER["raft"]["election_timeout_ms"] / 1000
"""Longer than any randomized election timeout."""


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_frame_that_outlasts_the_election_timeout_causes_no_election(tmp_path, has_tls):
    with Links() as links, Cluster(tmp_path, is_closed=has_tls) as cluster:
        links.connect(cluster, ONE_LEADER)
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        leader = cluster.leader()
        value = os.urandom(_VALUE_BYTES // 2).hex()
        term = leader.must_request("GET", "/admin/status")["term"]

        links.set(round_trip_s=0.03, bytes_per_s=_VALUE_BYTES / _TRANSFER_S)
        leader.must_request("PUT", "/kv/t/large?timeout_s=60", value)

        for member in cluster.members:
            member.must_request("GET", "/kv/t/large")
            assert member.must_request("GET", "/admin/status")["term"] == term
