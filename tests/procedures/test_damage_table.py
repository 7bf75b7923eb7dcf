"""A node with a corrupt file behaves as "Corruption on a node" in docs/internals/recovery.md says.

Each test flips a bit in the files of a stopped node, and starts it. The node either recovers automatically,
or prints a remedy, which the test runs as printed. tests/node covers the table's rows that a running node
repairs (test_repair.py and test_superseded.py), and those about the log (test_floor.py).
"""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import neumann.sync
from tests.campaigns.advice.steps import parse_remedy
from tests.support.bits import flip
from tests.support.cluster import BIN, Cluster, Member, must, run
from tests.support.printed_commands import last_message

pytestmark = pytest.mark.integration

ROWS = 12
SECTIONS = {
    "raft": {"election_timeout_ms": 300, "heartbeat_ms": 50},
    "store": {"disk_free_bytes_min": "1 MiB"},
}
VOTE_OFFSETS = (20, 4096 + 20)
"""One byte in each of the two 4096-byte slots of the vote file."""


@pytest.fixture
def sole_voter(tmp_path: Path) -> Iterator[Member]:
    """The only node of a cluster. It is stopped, and has two snapshots and further rows after them."""
    with Cluster(tmp_path, ["n1"], SECTIONS) as cluster:
        start_and_write_rows(cluster)
        cluster["n1"].stop()
        yield cluster["n1"]


@pytest.fixture
def one_of_three(tmp_path: Path) -> Iterator[Member]:
    """A stopped voter with the same data as `sole_voter`. The two other voters run."""
    with Cluster(tmp_path, sections=SECTIONS) as cluster:
        start_and_write_rows(cluster)
        cluster["n3"].stop()
        yield cluster["n3"]


def start_and_write_rows(cluster: Cluster) -> None:
    """Start the cluster and write ROWS rows, with two snapshots in between."""
    cluster.start("--bootstrap")
    cluster.wait_voters(len(cluster.members))
    for number in range(ROWS):
        cluster["n1"].must_request("PUT", f"/kv/t/{number}", number)
        if number in (4, 8):
            cluster["n1"].must_request("POST", "/admin/snapshot")


def starts_with_all_rows(member: Member) -> bool:
    """Start the node, wait until it serves, and return whether it has every row."""
    member.start("--bootstrap")
    assert member.process is not None
    member.process.wait_until(member.serves, 20, "it serves")
    return len(member.must_request("GET", "/kv/t")["rows"]) == ROWS


def start_until_refused(member: Member) -> str:
    """Start the node, wait until it exits, and return the last line of its log."""
    member.start("--bootstrap")
    assert member.process is not None
    member.process.wait(20)
    member.process = None
    return last_message(member.log)


def remedy_of(member: Member) -> str:
    """Return the remedy in the node's /health, or "" if there is none or the node does not respond."""
    try:
        return str(member.request("GET", "/health").body.get("remedy", ""))
    except OSError:
        return ""


def run_remedy(member: Member, line: str) -> None:
    """Run the first command that this line of advice names, taking each of its conditions as true."""
    command = next(step for step in parse_remedy(line, member.id, bool) if step.action == "type")
    assert command.nodes == (member.id,)
    member.must_admin(*command.words.split(), "--yes")


def newest_manifest(member: Member) -> Path:
    return max(member.data.glob("store/*.manifest"), key=lambda path: int(path.name.partition("-")[0]))


@pytest.mark.release("procedures")
@pytest.mark.parametrize("published", [True, False])
def test_a_node_recovers_from_a_corrupt_newest_manifest(sole_voter: Member, *, published: bool) -> None:
    """Bug: the node did not start, although it could replay its log from the older manifest."""
    flip(newest_manifest(sole_voter), 40)
    if not published:
        shutil.rmtree(sole_voter.data / "raft/snapshots")

    assert starts_with_all_rows(sole_voter)


@pytest.mark.release("procedures")
def test_verify_checksums_advises_the_repair_of_a_table_file_and_a_sealed_segment(tmp_path: Path) -> None:
    """Bug: it prescribed `rejoin`, which replaces the node's whole state, for files that the node repairs."""
    # With TLS and tokens, the printed command must also name the node's credentials.
    with Cluster(tmp_path, sections=SECTIONS, is_closed=True) as cluster:
        start_and_write_rows(cluster)
        member = cluster["n1"]
        member.must_request("POST", "/admin/snapshot")
        corrupted = [min(member.data.glob(pattern)) for pattern in ("store/*.table", "raft/wal/*.wal")]
        for path in corrupted:
            flip(path, 40)

        verify = [BIN / "neumann-admin", "verify-checksums", "--config", member.config, "--format", "json"]
        remedies = {found["path"]: found["remedy"] for found in json.loads(run(verify).out)["damage"]}
        [command] = {re.findall("neumann-admin ([^;]*)", remedies[str(path)])[0] for path in corrupted}
        run([BIN / "neumann-admin", *shlex.split(command)])

        must(verify)
        assert not list(member.data.glob("aside/*/store"))


def test_verify_checksums_advises_no_admin_port_for_an_embedded_store(tmp_path: Path) -> None:
    """Bug: its first command needed a URL, which such a store does not have."""
    with neumann.sync.open(tmp_path, shared=True) as db:
        db.put("t", "k", 1)
        db.snapshot()
    flip(min(tmp_path.glob("store/*.table")), 40)

    verified = run([BIN / "neumann-admin", "verify-checksums", "--data-dir", tmp_path, "--format", "json"])

    remedy = json.loads(verified.out)["damage"][0]["remedy"]
    assert "--admin" not in remedy
    assert f"--data-dir {tmp_path}" in remedy


@pytest.mark.release("procedures")
def test_a_sole_voter_with_a_corrupt_vote_prints_a_working_remedy(sole_voter: Member) -> None:
    for offset in VOTE_OFFSETS:
        flip(sole_voter.data / "raft/vote", offset)

    message = start_until_refused(sole_voter)
    assert "only voter" in message

    run_remedy(sole_voter, message)
    assert starts_with_all_rows(sole_voter)


@pytest.mark.release("procedures")
def test_a_voter_with_a_corrupt_vote_rejoins_automatically(one_of_three: Member) -> None:
    for offset in VOTE_OFFSETS:
        flip(one_of_three.data / "raft/vote", offset)

    assert starts_with_all_rows(one_of_three)


@pytest.mark.release("procedures")
def test_a_sole_voter_with_a_corrupt_identity_prints_a_working_remedy(sole_voter: Member) -> None:
    """Bug: the refusal named no remedy."""
    flip(sole_voter.data / "raft/identity", 20)

    message = start_until_refused(sole_voter)
    assert "raft/identity" in message

    run_remedy(sole_voter, message)
    assert starts_with_all_rows(sole_voter)


@pytest.mark.release("procedures")
def test_a_voter_with_a_corrupt_identity_rejoins_automatically(one_of_three: Member) -> None:
    """Bug: the start was refused. The remedy was to rejoin, which is refused while there is no leader."""
    flip(one_of_three.data / "raft/identity", 20)
    assert starts_with_all_rows(one_of_three)


@pytest.mark.release("procedures")
def test_a_voter_without_an_intact_manifest_asks_for_a_rejoin(one_of_three: Member) -> None:
    for path in [
        *one_of_three.data.glob("store/*.manifest"),
        *one_of_three.data.glob("raft/snapshots/[0-9]*/manifest"),
    ]:
        flip(path, 40)

    one_of_three.start("--bootstrap")
    assert one_of_three.process is not None
    one_of_three.process.wait_until(lambda: "rejoin" in remedy_of(one_of_three), 20, "it says what to do")

    run_remedy(one_of_three, remedy_of(one_of_three))
    one_of_three.process.wait_until(one_of_three.serves, 20, "it serves")
