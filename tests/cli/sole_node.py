"""A single node, and `neumann-admin` against it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cli import Admin, Server, run_admin


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Server]:
    """A server of its own, with its archive in a repository that its configuration names."""
    server = Server(tmp_path / "server")
    repo = tmp_path / "repo"
    server.archive = repo / "wal"
    server.archive.mkdir(parents=True)
    (repo / "snapshots").mkdir()
    text = server.config.read_text().replace(f"{tmp_path}/server/archive", f"{repo}/wal")
    server.config.write_text(f'{text}\n[backup]\nrepo = "{repo}"\n')
    yield server
    if server.is_running():
        assert server.stop() == 0


@pytest.fixture
def local_admin(alone: Server, monkeypatch: pytest.MonkeyPatch) -> Admin:
    """Runs a command on the machine of that server."""
    return lambda *words: run_admin(words, {"NEUMANN_CONFIG": str(alone.config)}, monkeypatch)


def write(local_admin: Admin, keys: str) -> None:
    for key in keys:
        assert local_admin("put", "t", key, "1").code == 0
    assert local_admin("archive-flush").code == 0
