"""Decides which backup a check, a pin or a deletion means by `latest`."""

from __future__ import annotations

from collections.abc import Callable

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import Catalog
from neumann.backup.files.header_cache import open_log, with_histories
from neumann.backup.files.repository import Backup, RepositoryFiles, complete_on
from neumann.errors import NeumannError


def latest_backup(
    repository: RepositoryFiles,
    backups: list[Backup],
    running: str,
    on_unreadable_log: Callable[[Exception], None],
    catalog: Catalog | None = None,
) -> Backup:
    """The newest backup on the lineage that a restore follows. One that a restore has abandoned may have a
    higher index. If that lineage has no backup, or the log is unreadable, it is the newest of all."""
    try:
        history = timelines.current(catalog or with_histories(open_log(repository), backups), running)
    except (NeumannError, OSError) as error:
        on_unreadable_log(error)
        history = None
    own = {backup.id for backup in complete_on(history, backups)} if history is not None else set()
    return repository.find("latest", sorted(backups, key=lambda backup: backup.id not in own))
