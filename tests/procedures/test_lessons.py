"""Failures that were reported for clusters of other systems do not happen here.

Each test is named after the system and its issue numbers. `cluster` is three voters that copy their log to
the directory `archive` (conftest.py).
"""

import json
from pathlib import Path

import pytest

from tests.procedures.disks import compare_disks
from tests.support.cluster import Cluster

pytestmark = pytest.mark.integration


@pytest.mark.release("procedures")
def test_rqlite_2050_1088_a_follower_is_asked_for_a_backup(cluster: Cluster, archive: Path) -> None:
    """In rqlite, a follower returned an invalid backup as a success. Here it acts as the leader would."""
    followers = [member for member in cluster.members if member is not cluster.leader()]
    for number, follower in enumerate(followers):
        assert follower.request("PUT", f"/kv/t/before-{number}", number).status == 200
        snapshot = json.loads(follower.must_admin("snapshot", "--format", "json"))
        follower.must_admin(
            "verify-checksums", "--snapshot", follower.data / "raft/snapshots" / snapshot["id"]
        )
        follower.must_admin("restore-point", f"point-{number}")
        follower.must_admin("archive-check", "--wal-dir", archive)

    listed = json.loads(followers[0].must_admin("wal-list", "--wal-dir", archive, "--format", "json"))
    assert listed["wrong"] == []
    assert {"point-0", "point-1"} <= {point["name"] for point in listed["restore_points"]}


@pytest.mark.release
def test_etcd_6361_members_that_join_a_restored_node_have_its_data(cluster: Cluster, archive: Path) -> None:
    """In etcd, a cluster was restored on one member, but members that were added later served other data.

    Here n2 and n3 move their old state, with the writes after the recovery target, to aside/.
    """
    cluster["n1"].must_admin("restore-point", "good")
    assert cluster["n1"].request("PUT", "/kv/t/mistake", 1).status == 200
    cluster["n1"].must_admin("archive-flush")

    # Restore n1 to before the mistake, and let the others rejoin.
    cluster.stop()
    cluster["n1"].must_admin("wal-replay", "--wal-dir", archive, "--until-name", "good", "--yes")
    for node_id in ("n2", "n3"):
        cluster[node_id].must_admin("rejoin", "--yes")
    cluster.start("--bootstrap")
    cluster.wait_voters(3)

    for member in cluster.members:
        assert member.request("PUT", f"/kv/t/from-{member.id}", 1).status == 200
        assert member.request("GET", "/kv/t/mistake").status == 404
    compared = compare_disks(cluster)
    assert compared.snapshots >= 1
    assert compared.tables >= 1
