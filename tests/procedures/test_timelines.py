"""If nodes of two timelines of one cluster can reach each other, only one timeline serves.

`cluster` is three voters that copy their log to the directory `archive` (conftest.py).
"""

import json
import time
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, Member

pytestmark = pytest.mark.integration


@pytest.mark.costly("data loss")
def test_old_members_that_start_beside_a_restored_node_do_not_serve(cluster: Cluster, archive: Path) -> None:
    """Bug 34: n1 was restored, and all three nodes were started at once.

    n2 and n3, with their old state, had no leader yet when n1 probed them. So both timelines elected a
    leader, and both accepted writes.
    """
    cluster.stop()
    restored = cluster["n1"].admin("wal-replay", "--wal-dir", archive, "--until", "latest", "--yes")
    assert restored.code == 0, restored

    for node_id in ("n2", "n1", "n3"):
        cluster[node_id].start("--bootstrap")
        # Until node 1 responds, the other two can't know of the restore, and rightly serve as a quorum.
        cluster[node_id].wait_live()

    # Try a write on every node until one succeeds, and then for one more round.
    serving: set[str] = set()
    rounds_left = 2
    deadline = time.monotonic() + 40
    while rounds_left and time.monotonic() < deadline:
        serving |= {member.id for member in cluster.members if _takes_a_write(member)}
        if serving:
            rounds_left -= 1
    assert serving in ({"n1"}, {"n2", "n3"}), f"two timelines took writes: {serving}"

    # The archive regards the serving timeline as the only live one.
    serving_node = cluster[min(serving)]
    serving_node.must_admin("archive-flush")
    timeline = serving_node.request("GET", "/admin/status").body["timeline"]
    lines = json.loads(serving_node.must_admin("wal-list", "--wal-dir", archive, "--format", "json"))["lines"]
    assert [line["timeline"] for line in lines if line["state"] == "lives"] == [timeline]


def _takes_a_write(member: Member) -> bool:
    try:
        return member.request("PUT", f"/kv/t/from-{member.id}", 1, timeout_s=20).status == 200
    except OSError:
        return False
