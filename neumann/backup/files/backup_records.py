"""Collects what a repository records about its backups, as the input of `verdict_of`."""

import posixpath
from collections import defaultdict
from collections.abc import Collection, Container, Sequence

from neumann.backup.files.check_records import Check
from neumann.backup.files.repository import Backup, RepositoryFiles
from neumann.backup.files.verdict import BackupVerdict, verdict_of
from neumann.format import names
from neumann.storage.snapshot.publish import table_path


class BackupRecords:
    """Gives the verdict on each backup (see verdict.py), from records that the caller has read.

    Args:
        repository: The repository that has the backups.
        checks: The results of verifications and drills, newest first.
        lost: The ids of the backups that the record `log/losses` names.
        marked: The paths of the table files that are marked as corrupt.
    """

    def __init__(
        self,
        repository: RepositoryFiles,
        checks: Sequence[Check],
        lost: Container[str],
        marked: Collection[str],
    ) -> None:
        self._repository = repository
        self._lost = lost
        self._marked = marked
        self._checks: defaultdict[str, list[Check]] = defaultdict(list)
        for check in checks:
            self._checks[check.backup].append(check)

    def has_failed(self, backup_id: str) -> bool:
        """Return whether the records would still count against this backup if it were copied here again."""
        return verdict_of(self._checks[backup_id], is_lost=backup_id in self._lost).has_failed

    def verdict(self, backup: Backup, *, contradiction: str = "", is_repaired: bool = False) -> BackupVerdict:
        """Return whether the backup is good, and if not, why.

        `contradiction` is how the archived log contradicts it, or "". `is_repaired` means that one of its
        corrupt files has just been replaced, and is no longer in `marked`.
        """
        return verdict_of(
            self._checks[backup.id],
            incomplete="" if backup.is_complete else backup.published.corruption or "it is incomplete",
            contradiction=contradiction,
            is_lost=backup.id in self._lost,
            corrupt_files=files_among(self._repository, backup, self._marked),
            repaired_tables=backup.tables if is_repaired else (),
        )


def files_among(repository: RepositoryFiles, backup: Backup, paths: Collection[str]) -> set[str]:
    """Return the table files in `paths` that a restore of the backup reads.

    Paths are relative to the repository.
    """
    if backup.manifest is None or not paths:
        return set()

    # A file of the same name can exist in several directories, so the name only selects candidates.
    file_names = set(map(posixpath.basename, paths))
    digests = (ref.digest for ref in backup.manifest.tables if names.table_name(ref.digest) in file_names)
    used_paths = (table_path(repository.files, backup.published.path, digest) for digest in digests)
    return {path.removeprefix(f"{repository.location}/") for path in used_paths}.intersection(paths)
