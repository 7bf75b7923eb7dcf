"""Encrypted backups: lose all nodes, and restore from a repository that reveals no row."""

from __future__ import annotations

import time
from pathlib import Path

from tests.procedures.drill import protect
from tests.procedures.drill.stage import DrillFailed, Row, Stage

_SAMPLE = 100
_WORD_BYTES_MIN = 8
"""A shorter word could occur in random bytes by chance."""


def run(stage: Stage, row: Row) -> None:
    protect.change_over(stage)
    key_file, repository = stage.root / "backup.key", stage.root / "encrypted-backup"
    repository.mkdir()
    stage.terminal.admin(stage.follower(), "key-create", key_file)
    stage.sections = {"backup": {"protect": str(repository), "encryption_key_file": str(key_file)}}
    stage.current_archive = repository / "encrypted/wal"
    protect.reload(stage)
    # --init is required because an empty directory might be an unmounted volume.
    stage.terminal.admin(stage.follower(), "backup-create", "--init")
    stage.cluster.wait_for(
        lambda status: _is_backed_up(status, repository), "an encrypted backup", protect.BACKUP_TIMEOUT_S
    )
    stage.users.put("written after the backup", "a value that only the log has")
    with stage.users.trickle():
        time.sleep(1.0)
    lost = stage.destroy()
    rows = list(stage.record.state().rows.items())
    sample = rows[:: len(rows) // _SAMPLE + 1]
    words = {word for (_, key), (value, _) in sample for word in (key.encode(), value)}
    words |= {b"written after the backup", b"only the log has"}
    words = {word for word in words if len(word) >= _WORD_BYTES_MIN}
    if not _found(words, stage.backup):
        raise DrillFailed("the search for rows finds none even in the unencrypted repository")
    if found := _found(words | {key_file.read_bytes().strip()}, repository):
        raise DrillFailed(f"the encrypted repository has clear text in {found}")
    reached = protect.begin_again(stage, row, stage.cluster.members[0])
    expected = stage.record.state(through=reached)
    stage.came_back(expected)
    stage.check(row, expected, stage.cluster.members, lost)


def _is_backed_up(status: dict, repository: Path) -> bool:
    protection = status["protection"]
    return protection["repository"] == str(repository) and bool(protection["last_verification"])


def _found(words: set[bytes], directory: Path) -> Path | None:
    """A file that contains one of the words."""
    for path in filter(Path.is_file, directory.rglob("*")):
        data = path.read_bytes()
        if any(word in data for word in words):
            return path
    return None
