"""Prepares and runs the offline commands."""

from __future__ import annotations

from pathlib import Path

from neumann.env.disk import RealDisk
from neumann.format.ids import VOTER
from neumann.format.ids import Member as IdsMember
from neumann.format.names import Paths
from neumann.storage.store.manifests import load_newest, write_manifest
from tests.support.cli import Admin


def replay(admin: Admin, archive: Path, target: Path, *words: object) -> object:
    """Restore into a directory; returns the JSON output."""
    ended = admin(
        "wal-replay",
        "--wal-dir",
        archive,
        "--data-dir",
        target,
        "--node-id",
        "n1",
        *words,
        "--format",
        "json",
    )
    assert ended.code == 0, ended.err
    return ended.json


def make_one_of_two(data: Path) -> None:
    """The newest manifest names a second voter, which answers nobody."""
    manifest = load_newest(RealDisk(), Paths(str(data)).store)
    assert manifest is not None
    other = IdsMember("n2", b"2" * 16, "127.0.0.1:1", VOTER)
    configuration = manifest.configuration.with_member(other)
    write_manifest(RealDisk(), Paths(str(data)).store, manifest._replace(configuration=configuration))
