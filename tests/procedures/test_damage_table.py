"""docs/runbook.md, "Corrupt files": what becomes of a node is what the table says.

Its remedy works as it is typed. tests/node has the rows that a running node mends (test_repair.py and
test_superseded.py), and those on the log (test_floor.py).
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.campaigns.advice.steps import steps
from tests.support.bits import flip
from tests.support.cluster import Cluster, Member

pytestmark = pytest.mark.integration

ROWS = 12
SECTIONS = {
    "raft": {"election_timeout_ms": 300, "heartbeat_ms": 50},
    "store": {"disk_free_bytes_min": "1 MiB"},
}


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Member]:
    """A node that was stopped with two snapshots, and rows behind them."""
    with Cluster(tmp_path, ["n1"], SECTIONS) as cluster:
        write(cluster)
        cluster["n1"].stop()
        yield cluster["n1"]


@pytest.fixture
def one(tmp_path: Path) -> Iterator[Member]:
    """The same, as one of three. The others run."""
    with Cluster(tmp_path, sections=SECTIONS) as cluster:
        write(cluster)
        cluster["n3"].stop()
        yield cluster["n3"]


def write(cluster: Cluster) -> None:
    cluster.start("--bootstrap")
    cluster.wait_voters(len(cluster.members))
    for number in range(ROWS):
        cluster["n1"].must_request("PUT", f"/kv/t/{number}", number)
        if number in (4, 8):
            cluster["n1"].must_request("POST", "/admin/snapshot")


def serves_all(member: Member) -> bool:
    """Start it, and wait for its rows."""
    member.start("--bootstrap")
    assert member.process is not None
    member.process.wait_until(member.serves, 20, "it serves")
    return len(member.must_request("GET", "/kv/t")["rows"]) == ROWS


def refusal(member: Member) -> str:
    """The last line of a start that ends by itself."""
    member.start("--bootstrap")
    assert member.process is not None
    member.process.wait(20)
    member.process = None
    return member.log.read_text().splitlines()[-1]


def remedy_of(member: Member) -> str:
    """What /health says to do."""
    try:
        return str(member.request("GET", "/health").body.get("remedy", ""))
    except OSError:
        return ""


def type_remedy(member: Member, line: str) -> None:
    """The first command in that line, as it stands there."""
    command = next(step for step in steps(line, member.id, bool) if step.action == "type")
    assert command.nodes == (member.id,)
    member.must_admin(*command.words.split(), "--yes")


def newest_manifest(member: Member) -> Path:
    return max(member.data.glob("store/*.manifest"), key=lambda path: int(path.name.partition("-")[0]))


@pytest.mark.parametrize("published", [True, False])
def test_the_newest_manifest(alone: Member, *, published: bool) -> None:
    """Bug: the node did not start, although its log led there from the older one."""
    flip(newest_manifest(alone), 40)
    if not published:
        shutil.rmtree(alone.data / "raft/snapshots")
    assert serves_all(alone)


def test_both_slots_of_the_only_vote(alone: Member) -> None:
    for offset in (20, 4116):
        flip(alone.data / "raft/vote", offset)
    message = refusal(alone)
    assert "only voter" in message
    type_remedy(alone, message)
    assert serves_all(alone)


def test_both_slots_of_a_vote(one: Member) -> None:
    for offset in (20, 4116):
        flip(one.data / "raft/vote", offset)
    assert serves_all(one)


def test_the_identity_of_the_only_node(alone: Member) -> None:
    """Bug: it named no remedy."""
    flip(alone.data / "raft/identity", 20)
    message = refusal(alone)
    assert "raft/identity" in message
    type_remedy(alone, message)
    assert serves_all(alone)


def test_the_identity(one: Member) -> None:
    """Bug: the start was refused. The remedy was to rejoin, which is refused while nobody leads."""
    flip(one.data / "raft/identity", 20)
    assert serves_all(one)


def test_all_manifests(one: Member) -> None:
    for path in [*one.data.glob("store/*.manifest"), *one.data.glob("raft/snapshots/[0-9]*/manifest")]:
        flip(path, 40)
    one.start("--bootstrap")
    assert one.process is not None
    one.process.wait_until(lambda: "rejoin" in remedy_of(one), 20, "it says what to do")
    type_remedy(one, remedy_of(one))
    one.process.wait_until(one.serves, 20, "it serves")
