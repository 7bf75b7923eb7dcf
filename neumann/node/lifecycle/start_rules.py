"""Decides whether a start keeps, replaces or refuses a directory of the repository's own cluster. No I/O.

leftover.py reads the facts, and words the refusals. tests/outcomes/starts.txt lists the outcomes.
"""

from enum import Enum, auto
from typing import Protocol

from neumann.backup.archive.conflict import Conflict
from neumann.backup.directory_verdict import DirectoryVerdict
from neumann.storage.wal.classify import LogVerdict


class Facts(Protocol):
    """What a comparison finds. Each fact may cost requests, so `decide` asks only for those that it needs."""

    def overtaken_log(self) -> LogVerdict | None:
        """Return the state of the directory's log, if the archive has entries after its end."""

    def is_reader_with_writes(self) -> bool:
        """Return whether it was retired as a reader, but has taken writes since, as in an outage."""

    def has_only_readers_after_it(self) -> bool:
        """Return whether there are timelines that keep `latest` from meaning it, and all are readers'."""

    def has_lost_successor(self) -> bool:
        """Return whether the repository has lost the files of a later timeline."""


class Refusal(Enum):
    """Why a directory does not start."""

    OUTDATED = auto()
    """`restore_if_missing` would replace it."""
    OUTDATED_WITH_WRITES = auto()
    """It is outdated, but may have writes of its own, so only an operator may replace it."""
    DIVERGED = auto()
    """The archive has other writes of its timeline."""
    LOST_SUCCESSOR = auto()


def decide(
    found: DirectoryVerdict | Conflict, facts: Facts, *, may_replace: bool
) -> DirectoryVerdict | Conflict | Refusal:
    """Amend what `judge_directory` has `found` by the other facts, and by whether the start `may_replace`."""
    match found:
        # A directory that must not be replaced may still lack writes of its own timeline.
        case DirectoryVerdict.KEPT:
            log = facts.overtaken_log()  # If it is corrupt, the starting node reports that.
            if log is LogVerdict.TORN:
                return Refusal.OUTDATED_WITH_WRITES
            if log is LogVerdict.INTACT:
                return Refusal.DIVERGED
            return Refusal.LOST_SUCCESSOR if facts.has_lost_successor() else found

        case DirectoryVerdict.OLD_IMAGE:
            if facts.has_lost_successor():
                return Refusal.LOST_SUCCESSOR
            return found if may_replace else Refusal.OUTDATED

        # Nobody has discarded the later writes of a reader. Otherwise, the restore checks for lost timelines.
        case DirectoryVerdict.OUTDATED if facts.is_reader_with_writes():
            return Refusal.OUTDATED_WITH_WRITES
        case DirectoryVerdict.OUTDATED | DirectoryVerdict.EMPTY if may_replace:
            return found

        # The rest would be refused. That includes a conflict, because a reader lacks the unsent writes.
        case _ if facts.has_only_readers_after_it():
            return Refusal.LOST_SUCCESSOR if facts.has_lost_successor() else DirectoryVerdict.ONLY_READ
        case DirectoryVerdict.OUTDATED:
            return Refusal.OUTDATED
        case _:
            return found
