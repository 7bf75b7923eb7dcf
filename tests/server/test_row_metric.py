"""The metric `neumann_total_entries` has the newest count of rows, and never returns to an older one.

A node counts its rows only for a backup or for the operation `stats`. A second metric has the time of that
count. `web.node` is a real node in this process (see conftest.py).
"""

import pytest

from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.repositories import created

pytestmark = pytest.mark.integration

ROWS = "total_entries"
TIME = "rows_counted_timestamp_seconds"


async def test_the_count_of_the_newest_state_is_exported(web, tmp_path):
    node = web.node
    repository = tmp_path / "repository"
    created(repository)
    await web.request("PUT", "/kv/t/a", 1)
    old_snapshot = await node.admin.run("snapshot")
    await web.request("PUT", "/kv/t/b", 1)
    assert not {ROWS, TIME} & node.gauges().keys(), "nothing has been counted yet"

    # Each `stats` renews the time.
    await node.admin.run("stats")
    first = node.gauges()
    await node.admin.run("stats")
    repeated = node.gauges()
    assert first[ROWS] == repeated[ROWS] == 2
    assert first[TIME] < repeated[TIME]

    # A backup also counts.
    for key in "ab":
        await web.request("DELETE", f"/kv/t/{key}")
    await web.back_up_by_rpc(repository)
    backed_up = node.gauges()
    assert backed_up[ROWS] == 0
    assert repeated[TIME] < backed_up[TIME]

    # Counting an older snapshot afterwards changes neither metric.
    assert (await node.counts.here(old_snapshot["id"]))["rows"] == 1
    assert (node.gauges()[ROWS], node.gauges()[TIME]) == (0, backed_up[TIME])


@pytest.mark.release("procedures")
def test_the_member_with_the_newest_count_has_the_rows_of_the_backup(tmp_path):
    def last_count(member):
        """Return the (time, rows) of this member's last count."""
        lines = member.must_request("GET", "/metrics").splitlines()
        values = dict(line.rsplit(" ", 1) for line in lines if line.startswith("neumann_"))
        return float(values[f"neumann_{TIME}"]), float(values[f"neumann_{ROWS}"])

    created(tmp_path / "repository")
    with Cluster(tmp_path, sections=ONE_LEADER) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)

        # All three members count one row. After its delete, only one of them counts for the backup.
        cluster["n1"].must_request("PUT", "/kv/t/a", 1)
        for member in cluster.members:
            member.must_request("GET", "/admin/stats")
        cluster["n1"].must_request("DELETE", "/kv/t/a")
        cluster["n1"].must_admin("backup", "--repo", tmp_path / "repository")

        assert [rows for _, rows in sorted(map(last_count, cluster.members))] == [1, 1, 0]
