"""Swaps the state of a data directory for a new one, with renames that a journal makes crash-safe.

The install of a snapshot uses this (install.py), and so does everything else that replaces a data directory's
state (backup/data_directory/swap.py). Once the caller has completed and synced the new state, `run` takes
these steps:

1. Write the journal durably. It lists all moves, relative to the data directory.
2. Move the old state out of the way (`journal.aside`).
3. Move the new state into place (`journal.place`).
4. Delete the trees in `journal.remove`, and then the journal. No other data is deleted.

A crash before the journal is durable changes nothing. After a later crash, `finish` continues where the swap
stopped, so it must run before anything else looks at the directory. If the new state was deleted in the
meantime, or the file system refuses a rename, the old state is moved back.
"""

import errno
import posixpath
from collections.abc import Iterable, Sequence

from neumann.env.files import read_small_file, write_durable
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt, RefusedByState
from neumann.format import journal as journal_format
from neumann.format import small_files
from neumann.format.journal import Journal, Move
from neumann.format.names import Paths

_PERMANENT_ERRNOS = frozenset({errno.EXDEV, errno.EBUSY, errno.EACCES, errno.EPERM})
"""The errors of a rename that every later start would get too: the directory is in a container image's layer,
is a mount point, or belongs to another user."""


def run(disk: Disk, paths: Paths, journal: Journal) -> None:
    """Perform the swap that `journal` describes.

    The sources of all moves must exist, and those of the new state must be synced. Raises RefusedByState,
    with the old state in place, if the file system refuses a rename.
    """
    assert not disk.exists(paths.journal), "finish the interrupted swap first"
    assert all(disk.exists(f"{paths.root}/{source}") for source, _ in (*journal.aside, *journal.place))
    write_durable(disk, paths.journal, journal_format.encode(journal))
    _swap(disk, paths, journal)


def finish(disk: Disk, paths: Paths) -> str:
    """Finish or undo an interrupted swap. Return a message that reports which, or "" if there was none."""
    journal = read_small_file(disk, paths, small_files.JOURNAL)
    if journal is None:
        return ""

    try:
        return _swap(disk, paths, journal)
    except RefusedByState as error:
        return f"undid the interrupted {journal.purpose}: {error.message}"


def _swap(disk: Disk, paths: Paths, journal: Journal) -> str:
    """Perform the steps that are not done yet, and return the message for `finish`."""
    for source, target in journal.aside:
        if not disk.exists(f"{paths.root}/{target}") and disk.exists(f"{paths.root}/{source}"):
            _move_or_roll_back(disk, paths, journal, source, target)
    _sync_parents(disk, paths, journal.aside)

    if lost := _move_new_state(disk, paths, journal):
        _roll_back_after_loss(disk, paths, journal, lost)
        return f"undid the interrupted {journal.purpose}: {lost} was gone"

    for tree in journal.remove:
        disk.remove_tree(f"{paths.root}/{tree}")
    _remove_journal(disk, paths)
    return f"finished the interrupted {journal.purpose}"


def _move_new_state(disk: Disk, paths: Paths, journal: Journal) -> str:
    """Move the new state into place, and return "".

    If a move has neither its source nor its target, stop there and return the lost source.
    """
    for source, target in journal.place:
        if disk.exists(f"{paths.root}/{source}"):
            _move_or_roll_back(disk, paths, journal, source, target)
        elif not disk.exists(f"{paths.root}/{target}"):
            return source
    _sync_parents(disk, paths, journal.place)
    return ""


def _roll_back_after_loss(disk: Disk, paths: Paths, journal: Journal, lost: str) -> None:
    """Move the old state back, because the path `lost` of the new state has disappeared.

    That is possible only while none of the new state has taken its place. Otherwise, raise Corrupt.
    """
    for source, target in journal.aside:
        if disk.exists(f"{paths.root}/{source}"):
            raise Corrupt(
                f"{paths.journal}: {lost} is gone and {source} is new already",
                remedy=f"move {target} back by hand, or restore again",
            )
    _roll_back(disk, paths, journal, journal.aside)


def _move_or_roll_back(disk: Disk, paths: Paths, journal: Journal, source: str, target: str) -> None:
    """Perform one move. If it is refused permanently, reverse the earlier ones and raise RefusedByState."""
    try:
        _move(disk, paths, source, target)
    except OSError as error:
        if error.errno not in _PERMANENT_ERRNOS:
            raise
        moves = [*journal.aside, *journal.place]
        done = moves[: moves.index((source, target))]
        _roll_back(disk, paths, journal, done)
        raise RefusedByState(
            f"cannot rename {paths.root}/{source} to {target}: {error.strerror}; nothing was changed",
            remedy="copy the whole data directory to one volume that this user may write, outside any "
            "container image, and try again there",
        ) from error


def _roll_back(disk: Disk, paths: Paths, journal: Journal, done: Sequence[Move]) -> None:
    """Reverse the moves that are `done`, and remove the journal."""
    for source, target in reversed(done):
        _move(disk, paths, target, source)
        # Sync each move before the next, so that a crash leaves a state from which `finish` can continue.
        _sync_parents(disk, paths, [(target, source)])
    _remove_journal(disk, paths)

    # Remove the directories that were to hold the old state, if they are empty.
    for _, target in journal.aside:
        directory = posixpath.dirname(f"{paths.root}/{target}")
        if not disk.list(directory):
            disk.remove_tree(directory)


def _move(disk: Disk, paths: Paths, source: str, target: str) -> None:
    target_path = f"{paths.root}/{target}"
    disk.make_dirs(posixpath.dirname(target_path))
    disk.rename(f"{paths.root}/{source}", target_path)


def _sync_parents(disk: Disk, paths: Paths, moves: Iterable[Move]) -> None:
    """Make the moves durable by syncing the directories of their targets and sources."""
    targets = {posixpath.dirname(f"{paths.root}/{target}") for _, target in moves}
    sources = {posixpath.dirname(f"{paths.root}/{source}") for source, _ in moves}
    # Targets go first: a name must be durable at its new location before it disappears from the old one.
    for directory in (*sorted(targets), *sorted(sources - targets)):
        if disk.exists(directory):
            disk.sync_dir(directory)


def _remove_journal(disk: Disk, paths: Paths) -> None:
    disk.unlink(paths.journal)
    disk.sync_dir(paths.root)
