"""The runbook's archive commands as they are typed, to the places that they are for, and the way back.

A real server archives with cp, aws, rsync, scp and wal-push: to a directory, to a host that an alias in the
user's ssh configuration names, and to an S3 server. After the node's disk is gone, the archive is listed,
read and replayed from there, with the snapshot.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import uuid
from pathlib import Path

import pytest

from tests.support import programs, remotes
from tests.support.cluster import BIN, Cluster, Member

pytestmark = pytest.mark.integration

ROWS = 30


# The archive command, the way to copy published snapshots, and the kind of place.
COMMANDS = {
    "cp": ("cp %p {there}/wal/%f", "cp -a {snapshots} {there}/", "directory"),
    "rsync": (
        "rsync -e '{ssh}' %p {location}/wal/%f",
        "rsync -aH -e '{ssh}' {snapshots} {location}/",
        "host",
    ),
    "scp": (
        "scp -q -F {config} %p {location}/wal/%f",
        "scp -qr -F {config} {snapshots}/[0-9]* {location}/snapshots/",
        "host",
    ),
    "aws": (
        "{aws} s3 cp --quiet %p {location}/wal/%f",
        "{aws} s3 cp --quiet --recursive {snapshots} {location}/snapshots",
        "store",
    ),
    "wal-push host": (
        "{bin}/neumann-admin wal-push %p {location}/wal",
        "rsync -aH -e '{ssh}' {snapshots} {location}/",
        "host",
    ),
    "wal-push store": (
        "{bin}/neumann-admin wal-push %p {location}/wal",
        "{aws} s3 cp --quiet --recursive {snapshots} {location}/snapshots",
        "store",
    ),
}


QUICK = ("aws",)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.release) for name in COMMANDS]
)
def test_archived_and_brought_back(
    name: str,
    tmp_path: Path,
    host: remotes.SshHost,
    bucket: remotes.Store,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    command, copy, kind = COMMANDS[name]
    programs.require(*(tool for tool in ("aws", "rsync") if tool in command + copy))
    for variable, value in {**host.environ, **bucket.environ}.items():
        monkeypatch.setenv(variable, value)
    there = tmp_path / "there"
    (there / "wal").mkdir(parents=True)
    if name == "scp":  # scp copies no links
        (there / "snapshots").mkdir()
    locations = {
        "directory": str(there),
        "host": f"{remotes.ALIAS}:{there}",
        "store": f"s3://{remotes.BUCKET}/{uuid.uuid4()}",
    }
    location = locations[kind]
    words = {
        "there": there,
        "location": location,
        "config": host.config,
        "ssh": host.environ["NEUMANN_SSH"],
        "aws": " ".join(remotes.aws_command()),
        "bin": BIN,
    }
    wal = {"archive_command": command.format(**words), "archive_timeout": 600}
    with Cluster(tmp_path, ids=("n1",), sections={"wal": wal, "backup": {"repo": location}}) as cluster:
        node = cluster["n1"]
        cluster.start("--bootstrap")
        for number in range(ROWS):
            assert node.request("PUT", f"/kv/t/{number}", number).status == 200
        assert node.request("POST", "/admin/snapshot").status == 200
        snapshots = node.data / "raft/snapshots"
        subprocess.run(["sh", "-c", copy.format(**words, snapshots=snapshots)], check=True)
        assert node.request("PUT", "/kv/t/last", "last").status == 200
        checked = json.loads(
            node.must_admin("archive-check", "--wal-dir", f"{location}/wal", "--format", "json")
        )
        assert checked["read_back"]["path"] == f"{location}/wal/{checked['file']}"
        look(node, location)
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
        # The restored cluster continues in the same place.
        assert node.request("PUT", "/kv/t/new", 1).status == 200
        node.must_admin("archive-flush")
        listed = json.loads(node.must_admin("wal-list", "--format", "json"))
        assert listed["wrong"] == []
        assert listed["windows"][-1]["last_index"] > 10**9


def replay(node: Member, flag: str) -> str:
    return node.must_admin("wal-replay", "--until", "latest", flag, "--format", "json", "--quiet")


def look(node: Member, location: str) -> None:
    """Run the verbs that only read, once with [backup] repo in the configuration, and once with the name."""
    listed = json.loads(node.must_admin("wal-list", "--format", "json"))
    assert listed["wrong"] == []
    assert listed["restore_points"]
    assert listed["windows"][0]["last_index"] > ROWS
    verified = json.loads(node.must_admin("wal-verify", "--repo", location, "--format", "json"))
    assert verified["checked_files"] >= 1
    assert verified["log"] == listed["log"]
    matches = json.loads(node.must_admin("wal-search", "--key", "last", "--format", "json"))
    assert [entry["key"] for entry in matches["entries"]] == ["last"]
    at = json.loads(node.must_admin("snapshot-list", "--dir", f"{location}/snapshots", "--format", "json"))
    assert at["snapshots"]
    assert all(one["complete"] for one in at["snapshots"])
