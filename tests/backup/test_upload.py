"""The backup command, from a running server to each backend."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from neumann import sync
from neumann.backends.directory import _FileUpload
from neumann.backends.router import Backends
from neumann.backup.files.repository import BEGUN, CLUSTER, MARKED, RepositoryFiles
from neumann.backup.upload import remove_leftovers
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap
from tests.cli.breakpoints import admin_held_at
from tests.support import remotes
from tests.support.cli import Admin, Server, run_admin
from tests.support.cluster import BIN, Cluster

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server with 20,000 rows."""
    running = Server(tmp_path_factory.mktemp("server"))
    running.start("--bootstrap")
    with sync.connect(f"127.0.0.1:{_rpc_port(running)}") as db:
        for first in range(0, 20_000, 5_000):
            db.batch([sync.Put("rows", f"{n:06}", f"{n * 7919:0100}") for n in range(first, first + 5_000)])
    yield running
    assert running.stop() == 0, running.log.read_text()


def _rpc_port(server: Server) -> str:
    return server.config.read_text().partition('listen = "127.0.0.1:')[2].partition('"')[0]


@pytest.fixture
def typed(server: Server, monkeypatch: pytest.MonkeyPatch) -> Admin:
    """`neumann-admin`, pointed at that server."""
    return lambda *words: run_admin(
        words,
        {"NEUMANN_ADMIN": server.admin_url, "NEUMANN_SSH": os.environ.get("NEUMANN_SSH", "ssh")},
        monkeypatch,
    )


def test_the_next_backup_moves_only_what_changed(
    server: Server, typed: Admin, location: str, repository: RepositoryFiles
) -> None:
    first = typed("backup-create", "--repo", location, "--name", "first", "--format", "json")
    assert first.code == 0, first
    assert first.json["moved_bytes"] == first.json["bytes"] > 100_000
    assert typed("put", "rows", "000001", '"changed"').code == 0
    second = typed("backup-create", "--repo", location, "--format", "json")
    assert second.code == 0 and second.json["moved_bytes"] < 0.05 * second.json["bytes"], second
    assert second.json["rows"] == first.json["rows"] == 20_000
    assert second.json["content_digest"] != first.json["content_digest"]
    newest, before = repository.backups()
    assert (newest.id, before.id, before.name) == (second.json["id"], first.json["id"], "first")
    assert newest.is_complete
    assert before.is_complete
    assert newest.rows == 20_000
    assert not repository.read_records(BEGUN)
    assert "info" in repository.read_records(CLUSTER)
    assert typed("archive-flush").code == 0
    for file in server.archive.iterdir():
        repository.write(f"wal/{file.name}", file.read_bytes())
    drilled = typed("drill", "--repo", location, "--format", "json")
    assert drilled.code == 0 and drilled.json["content_digest"] == second.json["content_digest"], drilled
    again = typed("backup-create", "--repo", location, "--name", "first")
    assert again.code == 9
    assert len(repository.backups()) == 2


def test_killed_backups_and_two_at_once_do_no_harm(server: Server, typed: Admin, tmp_path: Path) -> None:
    """Whatever a killed one leaves is no backup, and is used again. It is cleaned up a day later."""
    (tmp_path / "repo").mkdir()
    repository = RepositoryFiles(Backends(RealDisk()), f"{tmp_path}/repo", b"x")
    command = [BIN / "neumann-admin", "backup-create", "--repo", f"{tmp_path}/repo", "--format", "json"]
    environ = {**os.environ, "NEUMANN_ADMIN": server.admin_url}
    killed = admin_held_at(_FileUpload.commit, command[1:], env=environ, stdout=subprocess.PIPE)
    while not list(tmp_path.glob("repo/snapshots/*/*")):  # the first bytes of the first table
        assert killed.poll() is None
    killed.kill()
    killed.communicate()
    assert not [backup for backup in repository.backups() if backup.is_complete]
    (left,) = repository.read_records(BEGUN).values()

    both = [subprocess.Popen(command, env=environ, stdout=subprocess.PIPE) for _ in range(2)]
    assert [one.wait() for one in both if one.communicate()] == [0, 0]
    made = [backup for backup in repository.backups() if backup.is_complete]
    assert made
    assert all(backup.rows == 20_000 for backup in made)
    assert list(repository.read_records(BEGUN).values()) == [left]
    assert remove_leftovers(repository, left["begun_ns"] + 3600 * 10**9) == []
    assert len(remove_leftovers(repository, left["begun_ns"] + 86_400 * 10**9)) == 1
    assert repository.backups() == made
    assert not repository.read_records(BEGUN)
    assert typed("backup-verify", "--repo", repository.location).code == 0


def test_a_table_file_marked_for_deletion_gets_its_own_copy(
    server: Server, typed: Admin, bucket: remotes.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`expire` may delete it from tables/ at any time."""
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    location = f"s3://{remotes.BUCKET}/condemned"
    repository = RepositoryFiles(Backends(RealDisk()), location, b"x")
    assert typed("backup-create", "--repo", location).code == 0
    files = [f"tables/{name}" for name in repository.files.list(f"{location}/tables")]
    repository.write_record(MARKED, "x", {"files": files, "condemned_ns": 0})
    assert typed("backup-create", "--repo", location).code == 0
    for path in files:
        repository.remove(path)
    newest, before = repository.backups()
    assert newest.is_complete
    assert not before.is_complete
    verified = typed("backup-verify", newest.id, "--repo", location, "--format", "json")
    assert verified.code == 0
    assert any(before.id in what for what in verified.json["skipped"])
    assert typed("backup-verify", "--repo", location).code == 5


def test_without_a_majority_the_newest_backup_is_named(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    (tmp_path / "repo").mkdir()
    with cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        made = json.loads(
            cluster["n1"].must_admin("backup-create", "--repo", tmp_path / "repo", "--format", "json")
        )
        assert made["counted_by"] != "n1"
        for name in ("n2", "n3"):
            cluster[name].kill()
        ended = cluster["n1"].admin("backup-create", "--repo", tmp_path / "repo", "--timeout", "3")
        assert ended.code == 8 and f"the newest backup is {made['id']}, of " in ended.err, ended


def test_a_corrupt_table_file_is_uploaded_again(server: Server, typed: Admin, tmp_path: Path) -> None:
    """Backups share it. Only its end is read when the next one is made, and that is good."""
    create = ("backup-create", "--repo", tmp_path, "--format", "json")
    assert typed(*create).code == 0
    largest = max(tmp_path.rglob("*.table"), key=lambda path: path.stat().st_size)
    data = bytearray(largest.read_bytes())
    data[len(data) // 3] ^= 1
    largest.write_bytes(data)
    verified = typed("backup-verify", "--repo", tmp_path)
    assert verified.code == 5 and largest.name in verified.out, verified
    again = typed(*create)
    assert again.code == 0 and again.json["moved_bytes"] >= len(data), again
    assert typed("backup-verify", "--repo", tmp_path).code == 0
    assert typed(*create).json["moved_bytes"] < len(data)
    assert typed("backup-verify", "--repo", tmp_path).code == 0


def test_a_log_that_ends_before_the_backup_is_reported(server: Server, typed: Admin, tmp_path: Path) -> None:
    assert typed("archive-flush").code == 0
    shutil.copytree(server.archive, tmp_path / "wal")
    assert typed("put", "rows", "000002", '"not in that log"').code == 0
    assert typed("backup-create", "--repo", tmp_path).code == ArchiveGap.exit_code
    assert typed("backup-verify", "--repo", tmp_path).code == 0
