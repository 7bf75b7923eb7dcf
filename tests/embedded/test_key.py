"""A command that reaches an encrypted store uses its key, or refuses."""

from __future__ import annotations

import pytest

import neumann.sync
from neumann import Repository
from neumann.backends.directory import DirectoryBackend
from neumann.backends.keys import create_key_file
from neumann.backup.guard import refuse_clear_text
from neumann.env.disk import RealDisk
from neumann.errors import WrongKey
from tests.cli.conftest import run_admin
from tests.embedded.apps import until
from tests.ports import free_ports


def names_in(directory):
    return [path.name for path in directory.iterdir()]


def test_no_client_writes_clear_text_unless_it_is_asked_to(tmp_path, monkeypatch):
    data, key, address = tmp_path / "data", tmp_path / "key", f"127.0.0.1:{free_ports(1)[0]}"
    repo, other, plain = (tmp_path / name for name in ("repo", "other", "plain"))
    for directory in (repo, other, plain):
        directory.mkdir()
    create_key_file(str(key))

    def admin(*words):
        return run_admin(words, {}, monkeypatch).code

    settings = {"protect": repo, "encryption_key_file": key, "backup_every": 0, "admin_listen": address}
    with neumann.sync.open(data, **settings) as db:
        db.put("t", "k", 1)
        until(lambda: db.status().verdict == "SAFE", "the store is protected")
        local, remote = ("--data-dir", data), ("--admin", f"http://{address}")

        assert admin("backup-create", "--repo", other, *remote) == WrongKey.exit_code
        assert admin("wal-receive", other, "--once", *remote) == WrongKey.exit_code
        assert admin("wal-receive", other, "--once", *local) == WrongKey.exit_code
        with neumann.sync.open(data) as script, pytest.raises(WrongKey):
            script.backup(other)
        assert not names_in(other)
        assert admin("backup-create", "--repo", other, *local) == 0
        assert admin("backup-pin", "latest", "--repo", other, *local) == 0
        assert names_in(other) == ["encrypted"]

        assert admin("backup-create", "--repo", plain, "--encryption-key-file", "", *local) == 0
        assert admin("backup-create", "--repo", plain, *local) == WrongKey.exit_code
        assert admin("backup-create", "--repo", plain, *remote) == 0  # as in earlier releases
        assert Repository(plain).list().backups

        (repo / "encrypted").rename(tmp_path / "lost")
        assert admin("backup-create", "--init", "--repo", repo, *remote) == WrongKey.exit_code
        assert admin("backup-create", "--init", "--repo", repo, *local) == 0
        assert names_in(repo) == ["encrypted"]


def test_a_node_that_does_not_report_its_key_stops_only_init(tmp_path):
    backend = DirectoryBackend(RealDisk(), str(tmp_path))
    status = {"archive": {"protect": {"place": str(tmp_path)}}}
    refuse_clear_text(backend, "snapshots", status)
    with pytest.raises(WrongKey):
        refuse_clear_text(backend, "snapshots", status, init=True)
