"""All disks are lost, and the nodes start again by themselves with --bootstrap."""

from __future__ import annotations

import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from neumann.config import BackupConfig, Config
from neumann.env import Env
from neumann.errors import Unavailable
from neumann.node.node import Node
from neumann.runtime import real_env
from tests.support.nodes import config_of, leads
from tests.support.polling import until

pytestmark = pytest.mark.integration


def protected(root: Path, repo: Path) -> Config:
    return replace(config_of(root), backup=BackupConfig(repo=str(repo), protect=str(repo)))


async def test_no_empty_cluster_begins_beside_the_backups_of_the_old_one(tmp_path: Path) -> None:
    """Bug: it began, took writes, and the old cluster had to be brought back beside it."""
    repo = tmp_path / "Bob's backups"
    (repo / "wal").mkdir(parents=True)
    (repo / "wal" / "00000001-51d0c3a29f5b7e11.history").write_bytes(b"x")
    node = await Node.start(protected(tmp_path, repo), real_env(), bootstrap=True)
    try:
        await until(lambda: "has backups of a cluster" in node.serving()[1], "it waits")
        command = ["neumann-admin", "restore", "--repo", str(repo), "--until", "latest"]
        assert shlex.split(node.serving()[2])[2:8] == command
        assert not node.host.on_disk.has_member_state
    finally:
        await node.stop()


async def test_an_unreadable_repository_is_not_taken_for_an_empty_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    env: Env = real_env()
    can_read = False

    def listed(path: str) -> list[str]:
        if not can_read:
            raise Unavailable("the network is down")
        return []

    monkeypatch.setattr(env.backends, "list", listed)
    monkeypatch.setattr("neumann.node.lifecycle.starter._REPOSITORY_RETRY_S", 0.05)
    node = await Node.start(protected(tmp_path, tmp_path / "place"), env, bootstrap=True)
    try:
        await until(lambda: "can't be read" in node.serving()[1], "it waits")
        can_read = True
        await until(lambda: leads(node), "it begins")
    finally:
        await node.stop()
