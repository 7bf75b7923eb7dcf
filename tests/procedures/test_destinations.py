"""The runbook's archive commands work with their destinations, and a node can be restored from each.

A real server archives with cp, aws, rsync, scp and wal-push: to a directory, to an SSH host that an alias in
the user's ssh configuration names (the fixture `host`), and to an S3 server on loopback (`bucket`). After the
node's disk is lost, the archive is replayed from there, on top of a copied snapshot.
"""

import json
import shutil
import subprocess
import uuid
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import programs, remotes
from tests.support.cluster import BIN, Cluster, Member

pytestmark = pytest.mark.integration

ROWS = 30
INDEX_JUMP = 10**9
"""How far a restore moves the log index ahead, at least."""


class Setup(NamedTuple):
    """The commands for one destination. The test fills in their placeholders."""

    archive_command: str
    copy_snapshots: str
    destination: str


SETUPS = {
    "cp": Setup("cp %p {directory}/wal/%f", "cp -a {snapshots} {directory}/", "directory"),
    "rsync": Setup(
        "rsync -e '{ssh}' %p {location}/wal/%f",
        "rsync -aH -e '{ssh}' {snapshots} {location}/",
        "host",
    ),
    "scp": Setup(
        "scp -q -F {config} %p {location}/wal/%f",
        "scp -qr -F {config} {snapshots}/[0-9]* {location}/snapshots/",
        "host",
    ),
    "aws": Setup(
        "{aws} s3 cp --quiet %p {location}/wal/%f",
        "{aws} s3 cp --quiet --recursive {snapshots} {location}/snapshots",
        "bucket",
    ),
    "wal-push host": Setup(
        "{bin}/neumann-admin wal-push %p {location}/wal",
        "rsync -aH -e '{ssh}' {snapshots} {location}/",
        "host",
    ),
    "wal-push store": Setup(
        "{bin}/neumann-admin wal-push %p {location}/wal",
        "{aws} s3 cp --quiet --recursive {snapshots} {location}/snapshots",
        "bucket",
    ),
}
QUICK = ("aws",)
"""The other setups run only in the part `long`."""


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.release("procedures" if name in QUICK else "long"))
        for name in SETUPS
    ],
)
def test_archived_and_brought_back(
    name: str,
    tmp_path: Path,
    host: remotes.SshHost,
    bucket: remotes.Store,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    archive_command, copy_snapshots, destination = SETUPS[name]
    programs.require(*(tool for tool in ("aws", "rsync") if tool in archive_command + copy_snapshots))
    for variable, value in {**host.environ, **bucket.environ}.items():
        monkeypatch.setenv(variable, value)

    directory = tmp_path / "there"
    (directory / "wal").mkdir(parents=True)
    if name == "scp":  # scp copies no links
        (directory / "snapshots").mkdir()
    locations = {
        "directory": str(directory),
        "host": f"{remotes.ALIAS}:{directory}",
        "bucket": f"s3://{remotes.BUCKET}/{uuid.uuid4()}",
    }
    location = locations[destination]
    placeholders = {
        "directory": directory,
        "location": location,
        "config": host.config,
        "ssh": host.environ["NEUMANN_SSH"],
        "aws": " ".join(remotes.aws_command()),
        "bin": BIN,
    }
    wal = {"archive_command": archive_command.format(**placeholders), "archive_timeout": 600}

    with Cluster(tmp_path, ids=("n1",), sections={"wal": wal, "backup": {"repo": location}}) as cluster:
        # Write rows and copy a snapshot of them. One more row is only in the archived log.
        node = cluster["n1"]
        cluster.start("--bootstrap")
        for number in range(ROWS):
            assert node.request("PUT", f"/kv/t/{number}", number).status == 200
        assert node.request("POST", "/admin/snapshot").status == 200
        snapshots = node.data / "raft/snapshots"
        copy = copy_snapshots.format(**placeholders, snapshots=snapshots)
        # In the checkout, .python-version would hide an `aws` that pyenv has for another Python.
        subprocess.run(["sh", "-c", copy], check=True, cwd=tmp_path)
        assert node.request("PUT", "/kv/t/last", "last").status == 200

        checked = json.loads(
            node.must_admin("archive-check", "--wal-dir", f"{location}/wal", "--format", "json")
        )
        assert checked["read_back"]["path"] == f"{location}/wal/{checked['file']}"
        check_read_only_commands(node, location)

        # Lose the node's disk, and restore every row from the destination.
        node.kill()
        shutil.rmtree(node.data)
        node.data.mkdir()
        plan = json.loads(replay(node, "--dry-run"))
        done = json.loads(replay(node, "--yes"))
        assert done["restored"]["rows"] == ROWS + 1
        assert done["plan"]["cut"] == plan["plan"]["cut"]
        assert plan["plan"]["snapshot"]["kind"] == "snapshot"
        node.start()
        cluster.wait_serving()
        assert node.request("GET", "/kv/t/last").body == "last"

        # The restored cluster continues to archive to the same destination.
        assert node.request("PUT", "/kv/t/new", 1).status == 200
        node.must_admin("archive-flush")
        listed = json.loads(node.must_admin("wal-list", "--format", "json"))
        assert listed["wrong"] == []
        assert listed["windows"][-1]["last_index"] > INDEX_JUMP


def replay(node: Member, flag: str) -> str:
    return node.must_admin("wal-replay", "--until", "latest", flag, "--format", "json", "--quiet")


def check_read_only_commands(node: Member, location: str) -> None:
    """Check the commands that only read the archive. They find it by [backup] repo, or by an option."""
    listed = json.loads(node.must_admin("wal-list", "--format", "json"))
    assert listed["wrong"] == []
    assert listed["restore_points"]
    assert listed["windows"][0]["last_index"] > ROWS

    verified = json.loads(node.must_admin("wal-verify", "--repo", location, "--format", "json"))
    assert verified["checked_files"] >= 1
    assert verified["log"] == listed["log"]

    matches = json.loads(node.must_admin("wal-search", "--key", "last", "--format", "json"))
    assert [entry["key"] for entry in matches["entries"]] == ["last"]

    snapshot_list = json.loads(
        node.must_admin("snapshot-list", "--dir", f"{location}/snapshots", "--format", "json")
    )
    assert snapshot_list["snapshots"]
    assert all(snapshot["complete"] for snapshot in snapshot_list["snapshots"])
