"""What was verified and restored, and when: a record in the repository for each check of a backup.

`backup-verify` and `drill` write them. `backup-list` shows the last ones, and `expire` counts the age of
backups from the newest verified one. A check that failed is recorded too: then the backup counts as damaged
until a later check of it succeeds.
"""

from __future__ import annotations

from typing import NamedTuple

from neumann.backup.repository import CHECK, RepositoryFiles
from neumann.errors import Corrupt
from neumann.format.times import time_text

READ, RESTORE, DRILL = "read", "restore", "drill"
"""READ: every byte was read. RESTORE: the backup was also restored and compared. DRILL: so was the log."""


class Check(NamedTuple):
    """One check, which ended at `ended_ns`. `error` is one line, "" if all was good.

    `timeline`, `index` and `time_ns` name the state that was read or restored. `rto_s` is how long the
    restore took, `rpo_s` how much of the newest writes it lacked, in seconds; None if that was not measured.
    """

    backup: str
    kind: str
    ended_ns: int
    error: str
    timeline: str
    index: int  # type: ignore[assignment]  # shadows tuple.index, which nobody calls here
    time_ns: int
    rto_s: float | None = None
    rpo_s: float | None = None


def write_check(repository: RepositoryFiles, check: Check) -> None:
    """Record it."""
    repository.write_record(CHECK, f"{time_text(check.ended_ns, 3)}-{check.backup}", check._asdict())


def read_checks(repository: RepositoryFiles) -> list[Check]:
    """All of them, the newest first."""
    try:
        found = [Check(**record) for record in repository.read_records(CHECK).values()]
    except TypeError as error:
        raise Corrupt(f"{repository.location}: a record of a check has other fields: {error}") from error
    return sorted(found, key=lambda check: check.ended_ns, reverse=True)


def verified(checks: list[Check]) -> dict[str, bool]:
    """Whether the last check of each backup was good. Without a check a backup is not in it."""
    return {check.backup: not check.error for check in reversed(checks)}
