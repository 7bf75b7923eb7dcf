"""A cluster of three real processes accepts writes on any node, and loses none when its leader is killed.

A `Writer` is a thread that keeps putting rows, and remembers the acknowledged ones. `compare_disks` asserts
that the members' data directories are byte-identical.
"""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.procedures.disks import compare_disks
from tests.procedures.writer import Writer, scan
from tests.support.cluster import ONE_LEADER, Cluster

WRITERS = 6
LOAD_BEFORE_KILL_S = 1.5
LOAD_AFTER_S = 3.0
EXIT_DOWN = 8


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three voters with small snapshot intervals, so that tables and sealed segments appear soon."""
    with Cluster(tmp_path, sections={"snapshot": {"interval_entries": 200}, **ONE_LEADER}) as running:
        running.start("--bootstrap")
        running.wait_voters(3)
        yield running


@pytest.mark.costly("the default tier's real cluster")
def test_any_node_takes_a_write_and_every_node_reads_it(cluster: Cluster) -> None:
    for writer in cluster.members:
        response = writer.request("PUT", f"/kv/cities/{writer.id}", {"name": writer.id})
        assert response.status == 200, response

        for reader in cluster.members:
            read = reader.request("GET", f"/kv/cities/{writer.id}")
            assert (read.status, read.body) == (200, {"name": writer.id})
            assert read.headers["ETag"] == f'"{response.body["revision"]}"'


@pytest.mark.release("procedures")
def test_killed_leader_loses_no_acknowledged_write_and_disks_end_equal(cluster: Cluster) -> None:
    writers = [Writer(f"w{number}", cluster.members) for number in range(WRITERS)]
    for writer in writers:
        writer.start()

    # Kill the leader under load, and restart it later.
    time.sleep(LOAD_BEFORE_KILL_S)
    leader = cluster.leader()
    leader.kill()
    time.sleep(LOAD_AFTER_S)
    before_restart = sum(len(writer.acknowledged) for writer in writers)
    leader.start("--bootstrap")
    cluster.wait_serving()

    for writer in writers:
        writer.ending.set()
        writer.join()
    acknowledged = {key: index for writer in writers for key, index in writer.acknowledged.items()}
    assert before_restart > 0
    assert len(acknowledged) > before_restart

    # Every member has each acknowledged row, with the acknowledged revision.
    for member in cluster.members:
        revisions = {row["key"]: row["revision"] for row in scan(member, "load")}
        assert acknowledged.items() <= revisions.items()
    compare_disks(cluster)


@pytest.mark.release("procedures")
def test_three_voters_of_which_two_are_down_are_waited_for(cluster: Cluster) -> None:
    """Bug: `--wait --for voters=3` counted the configured voters, and exited with 0 beside `DOWN`."""
    survivor, *others = cluster.members
    for member in others:
        member.kill()
    cluster.wait_for(lambda status: status["verdict"] == "DOWN", "a lost majority")

    result = survivor.admin("cluster-status", "--wait", "1", "--for", "voters=3")
    assert result.code == EXIT_DOWN, result
    assert result.out.startswith("DOWN")
    assert "after 1 s" in result.err

    # With a quorum, the wait succeeds.
    others[0].start()
    result = survivor.admin("cluster-status", "--wait", "30", "--for", "voters=3")
    assert result.code == 0, result
    assert result.out.startswith("DEGRADED"), result
