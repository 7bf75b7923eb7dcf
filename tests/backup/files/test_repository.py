"""Backups and records in a repository of each kind."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from neumann import sync
from neumann.backends.router import Backends
from neumann.backup.files.repository import BACKUP, PIN, RepositoryFiles
from neumann.env.disk import RealDisk
from neumann.errors import Corrupt, NotFound
from neumann.storage.snapshot.publish import list_published
from neumann.storage.snapshot.verify import verify_snapshot

pytestmark = pytest.mark.integration


def _snapshot(root: Path) -> str:
    """A published snapshot with rows; returns its directory."""
    with sync.open(str(root)) as db:
        db.put("cities", "berlin", {"country": "DE"})
        db.snapshot()
    published = list_published(RealDisk(), f"{root}/raft/snapshots")
    return next(one.path for one in published if one.index)


def test_a_published_snapshot_is_a_backup_wherever_its_tables_lie(
    repository: RepositoryFiles, tmp_path: Path
) -> None:
    """Beside its manifest, as rsync leaves it, or in the common tables/."""
    made = _snapshot(tmp_path / "node")
    name = made.rpartition("/")[2]
    for file in Path(made).iterdir():
        folder = "tables" if file.suffix == ".table" else f"snapshots/{name}"
        repository.write(f"{folder}/{file.name}", file.read_bytes())
    repository.write_record(BACKUP, name, {"name": "before", "rows": 1, "content_digest": "00"})
    [backup] = repository.backups()
    assert backup.is_complete
    assert backup.id == name
    assert (backup.name, backup.rows) == ("before", 1)
    assert repository.find("latest") == repository.find("before") == backup
    assert verify_snapshot(repository.files, backup.published.path).tables == len(backup.tables) == 1
    repository.remove(f"tables/{next(iter(backup.tables))}")
    assert not repository.backups()[0].is_complete
    repository.remove_backup(backup)
    repository.remove_backup(backup)
    assert repository.backups() == []
    assert repository.read_records(BACKUP) == {}
    with pytest.raises(NotFound, match="latest"):
        repository.find("latest")


def test_a_corrupt_or_misplaced_record_is_not_missing(tmp_path: Path) -> None:
    """Every changed byte is found, and a record under the name of another."""
    repository = RepositoryFiles(Backends(RealDisk()), str(tmp_path), b"x")
    repository.write_record(PIN, "5-1", {"until": None})
    repository.write_record(PIN, "5-1", {"until": "später"})
    assert repository.read_records(PIN) == {"5-1": {"until": "später"}}
    path = tmp_path / "records/pin/5-1.json"
    good = path.read_bytes()
    for offset in range(len(good)):
        path.write_bytes(good[:offset] + bytes([good[offset] ^ 1]) + good[offset + 1 :])
        with pytest.raises(Corrupt):
            repository.read_records(PIN)
    path.write_bytes(good)
    shutil.copy(path, path.with_name("6-1.json"))
    with pytest.raises(Corrupt, match="pin/5-1"):
        repository.read_records(PIN)
