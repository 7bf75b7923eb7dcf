"""Remembers what `expire` has deleted in a copy, so that `backup-copy` does not transfer it again.

A file that is missing and not named here was lost, and the next copy replaces it. Only the targets of copies
have the record `log/expired`. Losing it costs one more transfer.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import groupby
from typing import NamedTuple

from neumann.backup.files.repository import LOG, RepositoryFiles
from neumann.format import names

_RECORD = "expired"
_ENTRIES_MAX = 20_000
"""Bounds the record. The source has usually expired the oldest entries too."""


class Expired(NamedTuple):
    """The ids of deleted backups, and the first and last name of each run of deleted log files."""

    backups: Collection[str]
    log: Sequence[Sequence[str]]

    def has_log_file(self, name: str) -> bool:
        return any(first <= name <= last for first, last in reversed(self.log))


def track_expired(target: RepositoryFiles) -> Expired:
    """What has expired in the target of a copy. The first call makes `expire` record that from now on."""
    record = target.read_unless_corrupt(LOG, _RECORD)
    if not record:
        record = {"backups": [], "log": []}
        target.write_record(LOG, _RECORD, record)
    return Expired(frozenset(record["backups"]), record["log"])


def note_expired(repository: RepositoryFiles, listed: Collection[str], going: Sequence[str]) -> None:
    """The paths in `going` are about to be deleted. `listed` has the sorted names in wal/."""
    if not (record := repository.read_unless_corrupt(LOG, _RECORD)):
        return
    folder = f"{names.SNAPSHOTS}/"
    backups = record["backups"] + [path.removeprefix(folder) for path in going if path.startswith(folder)]
    log = record["log"]
    paths = set(going)
    for is_going, files in groupby(listed, lambda name: f"{names.WAL}/{name}" in paths):
        if is_going:
            run = list(files)
            log.append([run[0], run[-1]])
    repository.write_record(LOG, _RECORD, {"backups": backups[-_ENTRIES_MAX:], "log": log[-_ENTRIES_MAX:]})
