"""A node of the old timeline, a restored sibling or a cloned disk (an intruder) cannot disturb a cluster.

None of them votes, wins an election, archives or serves beside the live cluster, whose term, timeline and
leader do not change (rule R11 of the architecture). `cluster` is three voters that copy their log to the
directory `archive` (conftest.py).
"""

import shutil
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.cluster import Cluster, Member

pytestmark = pytest.mark.integration

OBSERVATION_S = 4.0
"""How long an intruder is observed: several election timeouts of the default configuration."""
EXIT_IN_USE = 7


class Observed(NamedTuple):
    """What an intruder must not change: the live cluster's leadership, and the files in its archive."""

    leader: str
    term: int
    timeline: str
    archive: frozenset[str]


def observe(cluster: Cluster, archive: Path) -> Observed:
    status = cluster.leader().status()
    archived = frozenset(path.name for path in archive.iterdir())
    return Observed(status["leader"], status["term"], status["timeline"], archived)


def configure_intruder(cluster: Cluster, directory: Path, archive: Path, node_id: str) -> Member:
    """Configure a node at a new address with the cluster's peers and archive, as a clone would have them."""
    member = Member(node_id, directory)
    peers = {peer.id: peer.address for peer in cluster.members if peer.id != node_id}
    wal = {"archive_command": f"cp %p {archive}/%f", "archive_timeout": 1}
    member.write_config({**peers, node_id: member.address}, {"wal": wal})
    return member


def assert_harmless(cluster: Cluster, intruder: Member, archive: Path) -> None:
    """Run the intruder for a while. It must accept no write, and leave the live cluster unaffected."""
    before = observe(cluster, archive)
    intruder.start("--bootstrap")
    try:
        deadline = time.monotonic() + OBSERVATION_S
        while time.monotonic() < deadline:
            assert not takes_a_write(intruder, timeout_s=1)
            time.sleep(0.2)

        assert observe(cluster, archive) == before
        assert cluster.leader().request("PUT", "/kv/t/still", 1).status == 200
    finally:
        if intruder.is_running():
            intruder.kill()


def takes_a_write(member: Member, timeout_s: float) -> bool:
    try:
        return member.request("PUT", f"/kv/t/from-{member.id}", 1, timeout_s=timeout_s).status == 200
    except OSError:
        return False


def wait_for_health_error(clone: Member, expected: str) -> str:
    """Wait until the node's /health fails with the `expected` text, and return the whole response."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        try:
            response = clone.request("GET", "/health", timeout_s=2)
        except OSError:
            time.sleep(0.1)
            continue
        if response.status == 503 and expected in str(response.body):
            return str(response.body)
        time.sleep(0.1)
    raise AssertionError(f"{clone.id} did not say {expected!r}")


def restore(member: Member, archive: Path) -> None:
    ended = member.admin("wal-replay", "--wal-dir", archive, "--until", "latest", "--yes")
    assert ended.code == 0, ended


@pytest.mark.release("procedures")
def test_a_member_of_the_old_timeline_comes_back(cluster: Cluster, archive: Path, tmp_path: Path) -> None:
    cluster.stop()
    old = tmp_path / "old"
    shutil.copytree(cluster["n3"].directory, old / "n3")

    # Restore the cluster to a new timeline. The copy of n3 still has the old one.
    restore(cluster["n1"], archive)
    for node_id in ("n2", "n3"):
        cluster[node_id].must_admin("rejoin", "--yes")
    cluster.start("--bootstrap")
    cluster.wait_voters(3)
    cluster["n1"].must_admin("archive-flush")

    assert_harmless(cluster, configure_intruder(cluster, old, archive, "n3"), archive)


@pytest.mark.release
def test_a_sibling_that_was_restored_elsewhere(cluster: Cluster, archive: Path, tmp_path: Path) -> None:
    """Another operator restores a node from the same archive, and starts it with the live cluster's peers."""
    elsewhere = tmp_path / "elsewhere"
    sibling = configure_intruder(cluster, elsewhere, archive, "n1")

    # The restore is refused, because the node's peers serve this cluster. With --to it succeeds.
    refused = sibling.admin("wal-replay", "--wal-dir", archive, "--until", "latest", "--yes")
    assert refused.code == EXIT_IN_USE, refused
    restored = sibling.admin(
        "wal-replay", "--wal-dir", archive, "--until", "latest", "--yes", "--to", tmp_path / "to"
    )
    assert restored.code == 0, restored
    shutil.rmtree(sibling.data)
    (tmp_path / "to").rename(sibling.data)

    assert_harmless(cluster, sibling, archive)

    # The sibling reports that its timeline has ended, and archives nothing on that second timeline.
    before = observe(cluster, archive)
    sibling.start("--bootstrap")
    assert "was active when this timeline was created" in wait_for_health_error(sibling, "has ended")
    after = observe(cluster, archive)
    assert (after.leader, after.term, after.timeline) == (before.leader, before.term, before.timeline)
    assert not [path.name for path in archive.iterdir() if path.name.startswith("00000002")]
    sibling.kill()


@pytest.mark.release("procedures")
def test_a_copy_of_a_members_disk(cluster: Cluster, archive: Path, tmp_path: Path) -> None:
    """Bug: a copied disk at another address had the member's identity and vote.

    So it could win an election with one other vote, while the member itself voted for another node.
    """
    copied = tmp_path / "copied"
    cluster["n3"].stop()
    shutil.copytree(cluster["n3"].directory, copied / "n3")
    cluster["n3"].start("--bootstrap")
    cluster.wait_serving()

    clone = configure_intruder(cluster, copied, archive, "n3")
    assert_harmless(cluster, clone, archive)

    # The clone's error names both addresses.
    clone.start("--bootstrap")
    error = wait_for_health_error(clone, "disk of member")
    assert cluster["n3"].address in error
    assert clone.address in error

    # After a failover, the real members serve again, and the clone still does not.
    leader = cluster.leader()
    leader.kill()
    deadline = time.monotonic() + 20
    rest = [member for member in cluster.members if member is not leader]
    while not any(takes_a_write(member, timeout_s=5) for member in rest):
        assert time.monotonic() < deadline, "the members did not find a leader beside a clone"
    leaders = {peer.id: peer.status().get("leader") for peer in [*cluster.running(), clone]}
    assert takes_a_write(clone, timeout_s=2) is False, leaders
    clone.kill()
