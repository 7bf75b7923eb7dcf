"""Decides whether a backup is good, from what the repository records about it. No I/O.

The listing, the checks, the status, retention, copies, repair and restore all call `verdict_of`, so they draw
the same conclusion from the same records. Three kinds of records contribute:

    check/        the result of each verification and drill (check_records.py)
    condemned/    with `corrupt`: the table files that await a repair (damage.py)
    log/losses    the backups found corrupt, and those that share a file with one (restorable/losses.py)

`log/losses` repeats what the marks in `condemned/` mean for each backup. So the repository probe and a
restore, which must make few requests, do not read the marks.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import takewhile

from neumann.backup.files.check_records import Check, blamed_tables


class BackupState(Enum):
    """The state of a backup. The first one that applies counts."""

    INCOMPLETE = auto()
    """Its manifest is unreadable, or a file is missing."""
    FOREIGN = auto()
    """The archived log contradicts it."""
    CORRUPT = auto()
    """Its own files are known to be bad. No restorable window starts at it."""
    FAILED = auto()
    """Its last check failed for another reason, such as a gap in the log after it."""
    UNCHECKED = auto()
    VERIFIED = auto()


@dataclass(frozen=True, slots=True)
class BackupVerdict:
    """The state of a backup, with its reason.

    Attributes:
        problem: The explanation of any state but UNCHECKED and VERIFIED.
        check: The backup's last verification or drill, if any.
    """

    state: BackupState
    problem: str
    check: Check | None

    @property
    def is_verified(self) -> bool:
        return self.state is BackupState.VERIFIED

    @property
    def is_usable(self) -> bool:
        """Whether nothing is known against the backup."""
        return self.state in (BackupState.UNCHECKED, BackupState.VERIFIED)

    @property
    def may_restore(self) -> bool:
        """Whether nothing is known against the backup's own files."""
        return self.is_usable or self.state is BackupState.FAILED

    @property
    def has_failed(self) -> bool:
        """Whether the backup looks intact, and only the records show its problem."""
        return self.state in (BackupState.CORRUPT, BackupState.FAILED)


def verdict_of(
    checks: Sequence[Check] = (),
    *,
    incomplete: str = "",
    contradiction: str = "",
    is_lost: bool = False,
    corrupt_files: Collection[str] = (),
    repaired_tables: Collection[str] = (),
) -> BackupVerdict:
    """Return the verdict on one backup.

    Args:
        checks: Its checks, newest first.
        incomplete: What it lacks, or "".
        contradiction: How the log contradicts it, or "".
        is_lost: Whether `log/losses` names it.
        corrupt_files: The paths of its table files that are marked as corrupt.
        repaired_tables: After a repair that is not recorded yet, the names of its table files. The repair
            settles the failed checks that blame one of them, but no other failure, such as a wrong row count.
    """
    last_check = checks[0] if checks else None
    failures = list(takewhile(lambda check: check.error, checks))
    error = failures[0].error if failures else ""

    if incomplete:
        return BackupVerdict(BackupState.INCOMPLETE, incomplete, last_check)
    if contradiction:
        return BackupVerdict(BackupState.FOREIGN, contradiction, last_check)
    if corrupt_files:
        return BackupVerdict(BackupState.CORRUPT, error or f"{min(corrupt_files)} is corrupt", last_check)

    # A repair overrides the older records if it settles every failure since the last passed check.
    is_healed = repaired_tables and all(
        blamed_tables(check).intersection(repaired_tables) for check in failures
    )
    if is_lost and not is_healed:
        return BackupVerdict(
            BackupState.CORRUPT, error or "a check of the repository found it corrupt", last_check
        )
    if failures and not is_healed:
        return BackupVerdict(BackupState.FAILED, error, last_check)
    return BackupVerdict(BackupState.VERIFIED if checks else BackupState.UNCHECKED, "", last_check)
