"""Decides whether a leader may begin an archive at a location that has no log. No I/O.

A directory without log is ambiguous: it may be new, or a mount point without its volume. writer.py reads the
`Marks` of the location, and acts on the answers here. tests/outcomes/locations.txt has every outcome.
"""

from typing import NamedTuple

from neumann.backup.archive.ownership import may_add
from neumann.format.claim import RepositoryClaim
from neumann.format.history import History


class Leader(NamedTuple):
    """What a leader knows of its own past at a location. `writer.ensure_history` describes the fields."""

    history: History
    is_new: bool
    was_used: bool
    archived_ns: int | None


class Marks(NamedTuple):
    """What a location without log shows.

    Attributes:
        created_ns: When `repo-create` ran, if its mark is unused (backends/creation_mark.py).
        may_be_unused: Whether that mark is unused, or this user may not read it.
        has_had_log: Whether the claim records that (claim.py).
    """

    is_directory: bool
    created_ns: int | None
    may_be_unused: bool
    has_had_log: bool
    has_backups: bool
    claim: RepositoryClaim | None

    @property
    def is_blank(self) -> bool:
        """Whether it has no trace of any log, and no backup that log could contradict."""
        return not self.has_had_log and not self.has_backups

    @property
    def needs_creation(self) -> bool:
        """Whether `repo-create` would help. It may not if a wrong clock has made its last mark too old."""
        return self.is_blank and not self.may_be_unused


def may_begin(leader: Leader, marks: Marks) -> bool:
    """Return whether the leader may begin an archive here, provided that the claim is its cluster's."""
    if not marks.is_directory or is_just_created(leader, marks):  # Neither is a bare mount point.
        return True
    return leader.is_new and (may_add(leader.history, owners=()) or continues_first_start(leader, marks))


def is_just_created(leader: Leader, marks: Marks) -> bool:
    """Return whether the location is a new repository, and not a mount point that has an old mark."""
    if marks.created_ns is None or not marks.is_blank:
        return False
    if leader.is_new or not marks.is_directory:  # Nothing is mounted over a bucket.
        return True
    return leader.archived_ns is not None and marks.created_ns >= leader.archived_ns


def continues_first_start(leader: Leader, marks: Marks) -> bool:
    """Return whether the leader follows a first start that ended between its claim and its history file."""
    if marks.claim is None or marks.has_had_log:
        return False
    return marks.claim.is_first_start and marks.claim.history != leader.history
