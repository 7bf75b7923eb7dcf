"""With TLS, an added leader meets a member that was restored, and whose `peers` does not name it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_a_leader_that_a_restored_member_refuses_does_not_serve(tmp_path: Path) -> None:
    """The member closes the connection at each Raft message, which the simulation does not reproduce."""
    # A successor would serve until its first probe.
    with Cluster(tmp_path, sections=ONE_LEADER, is_closed=True) as cluster:
        n1, *added = cluster.members
        n1.write_config({}, ONE_LEADER)
        n1.start("--bootstrap")
        cluster.wait_serving()
        for member in added:
            n1.must_request("POST", "/admin/members", {"id": member.id, "address": member.address})
        cluster.start()
        cluster.wait_voters(3)
        n1.must_request("POST", "/admin/snapshot")
        cluster.stop()
        n1.must_admin("init-cluster", "--bootstrap", "--new-timeline")
        n1.start()
        cluster.wait_serving()
        for member in added:
            member.start()
        for member in added:
            member.wait_live()

        def names_the_missing_peer() -> bool:
            return any(
                f'"{one.id}={one.address}"' in one.request("GET", "/health").body.get("remedy", "")
                for one in added
            )

        await until(names_the_missing_peer, "the old leader has found the restored member", 30)
        assert [one.request("PUT", "/kv/t/k", 1).status for one in cluster.members] == [200, 503, 503]

        n1.write_config({one.id: one.address for one in cluster.members}, ONE_LEADER)
        n1.must_request("POST", "/admin/reload")
        await until(lambda: not any(one.serves() for one in added), "the old timeline is fenced", 30)
        await until(n1.serves, "the new timeline continues", 30)
