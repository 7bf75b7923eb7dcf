"""Keeps track of corrupt table files, and of the backups that share them.

Backups share a table file through hard links or in `tables/`, so damage that is found in one of them counts
for all. Two records hold it. A `condemned` record with `corrupt` has the path of each damaged copy: no backup
reuses those, and `repair.py` replaces them. `log/losses` has the backups, for listings, retention and the
status. A mark is written first and removed last, so the next check or repair completes an interrupted one.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

from neumann.backup.expire import mark
from neumann.backup.files import losses
from neumann.backup.files.check_records import READ, Check, read_checks, time_of_next_check, write_check
from neumann.backup.files.repository import MARKED, Backup, RepositoryFiles
from neumann.backup.retention.inventory import state_ns
from neumann.errors import ColdObject, Corrupt
from neumann.format import names
from neumann.storage.snapshot.publish import table_path
from neumann.storage.store.table_reader import Table


class Copies(NamedTuple):
    """Paths of table files, relative to the repository."""

    corrupt: frozenset[str] = frozenset()
    intact: frozenset[str] = frozenset()


def copies_of(repository: RepositoryFiles, tables: Sequence[str]) -> list[str]:
    """The paths of all stored copies of the table files with these names."""
    backups = filter(names.parse_snapshot, repository.files.list(repository.snapshots))
    folders = [names.TABLES, *(f"{names.SNAPSHOTS}/{backup}" for backup in backups)]
    paths = (f"{folder}/{name}" for folder in folders for name in tables)
    return list(filter(repository.backend.exists, paths))


def examine(repository: RepositoryFiles, corrupt: Collection[str], suspects: Iterable[str] = ()) -> Copies:
    """Sort all copies of some table files into corrupt and intact ones. Hard links are read once.

    `corrupt` has the full paths of files that have just failed, and `suspects` the names of further ones.
    """
    wanted = sorted({*map(posixpath.basename, corrupt), *suspects})
    if not wanted:
        return Copies()
    root, paths = repository.location, copies_of(repository, wanted)
    identities = {path: losses.file_identity(repository, f"{root}/{path}") for path in paths}
    verdicts: dict[object, bool | None] = {
        identity: False for path, identity in identities.items() if f"{root}/{path}" in corrupt
    }
    for path, identity in identities.items():
        if identity not in verdicts:
            verdicts[identity] = _is_intact(repository, path)
    return Copies(
        frozenset(path for path, identity in identities.items() if verdicts[identity] is False),
        frozenset(path for path, identity in identities.items() if verdicts[identity]),
    )


def record(repository: RepositoryFiles, paths: Collection[str], now_ns: int) -> set[str]:
    """Record that these copies are corrupt, and so is every backup that has one. Returns their ids."""
    if not paths:
        return set()
    if unmarked := sorted(set(paths) - repository.marked().corrupt):
        mark(repository, unmarked, now_ns, corrupt=True)
    affected = {one.id for one in _backups_with(repository, repository.backups(with_records=False), paths)}
    losses.record_losses(repository, [], affected)
    return affected


def clear(repository: RepositoryFiles, paths: frozenset[str], now_ns: int) -> list[str]:
    """Record that these copies are intact. Returns the ids of the backups that have no damage left."""
    marked = repository.marked().corrupt if paths else frozenset()
    if not marked & paths:
        return []
    candidates = _backups_with(repository, repository.backups(with_records=False), marked & paths)
    damaged = {backup.id for backup in _backups_with(repository, candidates, marked - paths)}
    checks, healed = read_checks(repository), []
    for backup in candidates:
        failed = list(takewhile(lambda one: one.error, (one for one in checks if one.backup == backup.id)))
        # Intact files do not settle another kind of failure, such as rows that the cluster did not count.
        is_explained = all(any(name in check.error for name in backup.tables) for check in failed)
        if backup.is_complete and backup.id not in damaged and is_explained:
            healed.append(backup.id)
            if failed:  # that check has read the backup's other files
                ended_ns = time_of_next_check(repository, backup.id, now_ns)
                state = failed[0].timeline, backup.published.index, state_ns(backup)
                write_check(repository, Check(backup.id, READ, ended_ns, "", *state))
    losses.record_losses(repository, [], [], intact={*healed, *paths})
    _unmark(repository, paths)
    return healed


def _is_intact(repository: RepositoryFiles, path: str) -> bool | None:
    """None if the file is in cold storage, or has just expired."""
    try:
        table = Table(repository.files, f"{repository.location}/{path}", None)
        table.check()
    except (ColdObject, FileNotFoundError):
        return None
    except Corrupt:
        return False
    return names.table_name(table.ref.digest) == posixpath.basename(path)


def _backups_with(
    repository: RepositoryFiles, backups: Sequence[Backup], paths: Collection[str]
) -> list[Backup]:
    """The backups whose restore reads one of these copies."""
    wanted = set(map(posixpath.basename, paths))
    full_paths = {f"{repository.location}/{path}" for path in paths}
    return [
        backup
        for backup in backups
        if backup.manifest is not None
        and any(
            table_path(repository.files, backup.published.path, ref.digest) in full_paths
            for ref in backup.manifest.tables
            if names.table_name(ref.digest) in wanted
        )
    ]


def _unmark(repository: RepositoryFiles, paths: frozenset[str]) -> None:
    """The marks of `expire` stay, because a deletion in progress may rely on them."""
    for name, body in repository.records(MARKED).good.items():
        if not body.get("corrupt") or paths.isdisjoint(body["files"]):
            continue
        if left := [path for path in body["files"] if path not in paths]:
            repository.write_record(MARKED, name, body | {"files": left})
        else:
            repository.remove_record(MARKED, name)
