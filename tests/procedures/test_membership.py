"""Membership changes on real processes lose no acknowledged write.

The tests cover an emptied disk, `rejoin`, a fourth node, promotion, removal and leadership transfer, through
`neumann-admin` and plain HTTP. A node's "storage id" identifies its data directory, and changes when the node
starts again from an empty one.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster, Member
from tests.support.polling import wait_until

pytestmark = [pytest.mark.release("procedures"), pytest.mark.timeout(300)]

ROWS = 30
INITIAL_ROWS = {f"k{number:02}": number for number in range(ROWS)}

EXIT_DEGRADED = 1
EXIT_DOWN = 8
EXIT_REFUSED = 9
EXIT_NOT_FOUND = 10


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three voters with INITIAL_ROWS. After two seconds of silence, a voter's disk is given up."""
    with Cluster(tmp_path, sections={"raft": {"heartbeat_ms": 50, "election_timeout_ms": 200}}) as running:
        running.start("--bootstrap")
        running.wait_voters(3)
        for key, value in INITIAL_ROWS.items():
            put(running["n1"], key, value)
        yield running


def put(member: Member, key: str, value: object) -> None:
    response = member.request("PUT", f"/kv/t/{key}", value)
    assert response.status == 200, response


def rows(member: Member) -> dict[str, Any]:
    return {row["key"]: row["value"] for row in member.request("GET", "/kv/t").body["rows"]}


def storage_id(member: Member, node_id: str) -> str:
    """Return the storage id of the node `node_id`, as `member` reports it."""
    members = member.request("GET", "/admin/members").body["members"]
    return next(str(entry["storage_id"]) for entry in members if entry["node_id"] == node_id)


def test_a_wiped_node_is_replaced_by_itself_and_the_cluster_is_safe_again(cluster: Cluster) -> None:
    leader = cluster.leader()
    wiped, other = (member for member in cluster.members if member is not leader)
    old_storage_id = storage_id(leader, wiped.id)

    wiped.kill()
    shutil.rmtree(wiped.data)
    wiped.data.mkdir()
    wait_until(lambda: leader.admin("cluster-status").code == EXIT_DEGRADED, "the leader misses it")
    put(leader, "meanwhile", 1)

    wiped.start("--bootstrap")
    output = leader.must_admin("cluster-status", "--wait", "60", "--for", "healthy")
    assert output.startswith("SAFE     tolerates the loss of 1 of 3 nodes")
    assert storage_id(leader, wiped.id) != old_storage_id

    # The wiped node votes again: it and the leader are a quorum.
    other.kill()
    put(wiped, "its-vote", 2)
    assert rows(wiped) == INITIAL_ROWS | {"meanwhile": 1, "its-vote": 2}


def test_rejoin_beside_the_running_server(cluster: Cluster) -> None:
    leader = cluster.leader()
    follower = next(member for member in cluster.members if member is not leader)

    # The leader refuses to rejoin.
    refused = leader.admin("rejoin", "--yes")
    assert refused.code == EXIT_REFUSED
    assert "has no other leader" in refused.err

    # A follower moves its state aside, and catches up under a new storage id.
    old_storage_id = storage_id(leader, follower.id)
    output = follower.must_admin("rejoin", "--yes")
    assert "set aside as" in output
    assert "joins as new" in output
    assert [path.name for path in (follower.data / "aside").glob("*/raft")] == ["raft"]
    wait_until(lambda: storage_id(leader, follower.id) != old_storage_id, "it is another storage")
    leader.must_admin("cluster-status", "--wait", "60", "--for", "healthy")
    assert rows(follower) == INITIAL_ROWS


def test_rejoin_right_after_another_voter_went_down(cluster: Cluster) -> None:
    """Bug: the leader counted every node as up that it had heard within the last second.

    So rejoin set aside the state of the second of two remaining voters, and the cluster lost its quorum.
    """
    leader = cluster.leader()
    follower, other = (member for member in cluster.members if member is not leader)
    leader.must_admin("cluster-status", "--wait", "60", "--for", "healthy")

    other.kill()
    refused = follower.admin("rejoin", "--yes")

    assert refused.code == EXIT_REFUSED, refused
    assert "does not know a majority" in refused.err, refused
    put(leader, "its-vote", 1)
    assert rows(follower) == INITIAL_ROWS | {"its-vote": 1}


def test_two_empty_disks_of_three_begin_no_other_cluster_and_join_the_one_that_is_left(
    cluster: Cluster,
) -> None:
    """Bug: `init-cluster` on one of the empty disks made a second cluster.

    Every interface recommended that, or nothing.
    """
    survivor, *emptied = cluster.members
    wait_until(
        lambda: len(survivor.request("GET", "/kv/t?stale=true").body["rows"]) == ROWS, "it has all rows"
    )
    for member in emptied:
        member.kill()
        shutil.rmtree(member.data)
        member.data.mkdir()
    for member in emptied:
        member.start("--bootstrap")
    empty = emptied[0]

    def headline() -> str:
        try:
            return str(empty.request("GET", "/health").body.get("error"))
        except OSError:
            return ""

    # Both the survivor and an empty node advise a new timeline.
    wait_until(
        lambda: headline() == "no quorum: n1 has a vote, but there is no leader yet",
        "an empty node names who has a vote",
    )
    # Each node probes on its own schedule, and gives no advice before it has probed the others.
    wait_until(
        lambda: "--new-timeline" in survivor.request("GET", "/health").body.get("remedy", ""), "n1 has probed"
    )
    down = survivor.admin("cluster-status")
    assert down.code == EXIT_DOWN, down
    assert "init-cluster --bootstrap --new-timeline" in down.out, down
    remedy = empty.request("GET", "/health").body["remedy"]
    assert "--new-timeline" in remedy, remedy

    # An empty node refuses to start a cluster of its own.
    empty.stop()
    refused = empty.admin("init-cluster", "--bootstrap", "--yes")
    assert refused.code == EXIT_REFUSED, refused
    assert "n1 votes in" in refused.err, refused
    assert "start this node as it is" in refused.err, refused
    empty.start("--bootstrap")

    # The advice works: the empty nodes join the survivor, and get its rows.
    survivor.stop()
    survivor.must_admin("init-cluster", "--bootstrap", "--new-timeline", "--yes")
    survivor.start("--bootstrap")
    wait_until(survivor.serves, "the one that is left serves")
    survivor.must_admin("cluster-status", "--wait", "60", "--for", "voters=3")
    wait_until(empty.serves, "an emptied one serves")
    assert rows(empty) == INITIAL_ROWS


def test_a_fourth_node_and_leadership_follow_the_operators_commands(cluster: Cluster, tmp_path: Path) -> None:
    first, second, third = cluster.members
    fourth = Member("n4", tmp_path)
    fourth.write_config({member.id: member.address for member in (*cluster.members, fourth)}, {})
    try:
        # Add n4 as a learner. Adding it again is refused.
        added = first.must_admin("member-add", f"n4={fourth.address}", "--learner")
        assert "has not joined yet" in added
        assert added.splitlines()[-1].startswith("next  start n4")
        assert first.admin("member-add", f"n4={fourth.address}").code == EXIT_REFUSED

        # Start it, promote it, and make it the leader.
        fourth.start("--bootstrap")
        wait_until(lambda: second.admin("member-promote", "n4").code == 0, "it catches up, and is promoted")
        assert third.must_admin("leader-transfer", "--to", "n4").startswith("n4 is the leader")

        # Remove it while it leads. The others continue.
        second.must_request("DELETE", "/admin/members/n4")
        wait_until(lambda: "n4 was removed" in str(fourth.request("GET", "/health").body), "it says why")
        cluster.leader()  # This waits for the next leader.
        put(first, "after", 1)
        put(second, "after", 2)
        assert rows(third) == INITIAL_ROWS | {"after": 2}

        unknown = first.admin("member-remove", "n4")
        assert unknown.code == EXIT_NOT_FOUND
        assert "n1, n2, n3" in unknown.err
    finally:
        if fourth.is_running():
            fourth.stop()


def test_a_leader_that_is_stopped_hands_over_before_it_ends(cluster: Cluster) -> None:
    """Otherwise, each restart of a leader would make the others wait for an election timeout."""
    leader = cluster.leader()
    followers = [member for member in cluster.members if member is not leader]
    term = leader.request("GET", "/admin/status").body["term"]

    assert leader.stop() == 0
    assert f"no longer leader: term is {term + 1} now" in leader.log.read_text()

    put(followers[0], "behind", 1)
    status = followers[1].request("GET", "/admin/status").body
    assert status["term"] == term + 1
    assert status["leader"] in {member.id for member in followers}
    assert rows(followers[0]) == INITIAL_ROWS | {"behind": 1}
