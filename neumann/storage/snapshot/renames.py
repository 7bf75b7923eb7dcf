"""Journaled renames: old state goes aside and new state takes its place, in one step.

The order: all new state is complete and synced; the journal becomes durable; the old state goes aside; the
new state takes its place; the journal is removed. A crash before the journal is durable changes nothing.
After a later crash, `finish` continues where the swap stopped. If the new state was deleted meanwhile, or
the file system refuses a rename, the old state is moved back. Nothing is deleted except what the journal
lists in `remove`.

An install uses this (snapshot/install.py), and so does everything else that replaces a data directory's state
(data_directory/swap.py). `finish` must run before anything else looks at the directory.
"""

from __future__ import annotations

import errno
import posixpath
from collections.abc import Iterable, Sequence

from neumann.env.files import read_file, write_durable
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt, RefusedByState
from neumann.format import journal as journal_format
from neumann.format.journal import Journal, Move
from neumann.format.names import Paths

_REFUSED = frozenset({errno.EXDEV, errno.EBUSY, errno.EACCES, errno.EPERM})
"""The errors of a rename that every later start would get too: the directory is in a container image's layer,
is a mount point, or belongs to another user."""


def run(disk: Disk, paths: Paths, journal: Journal) -> None:
    """Do the swap. The sources of `place` must exist and be synced; the sources of `aside` must exist.

    RefusedByState, with the old state in place, if the file system refuses a rename."""
    assert not disk.exists(paths.journal), "finish the interrupted swap first"
    assert all(disk.exists(f"{paths.root}/{source}") for source, _ in (*journal.aside, *journal.place))
    write_durable(disk, paths.journal, journal_format.encode(journal))
    _swap(disk, paths, journal)


def finish(disk: Disk, paths: Paths) -> str:
    """Finish or undo the swap in the journal. Returns a message that reports which, or "" without a
    journal."""
    try:
        data = read_file(disk, paths.journal)
    except FileNotFoundError:
        return ""
    journal = journal_format.decode(data, paths.journal)
    try:
        return _swap(disk, paths, journal)
    except RefusedByState as error:
        return f"undid the interrupted {journal.purpose}: {error.message}"


def _swap(disk: Disk, paths: Paths, journal: Journal) -> str:
    for source, target in journal.aside:
        if not disk.exists(f"{paths.root}/{target}") and disk.exists(f"{paths.root}/{source}"):
            _move_or_give_up(disk, paths, journal, source, target)
    _sync_parents(disk, paths, journal.aside)
    if lost := _move_new_state(disk, paths, journal):
        _undo(disk, paths, journal, lost)
        return f"undid the interrupted {journal.purpose}: {lost} was gone"
    for tree in journal.remove:
        disk.remove_tree(f"{paths.root}/{tree}")
    _remove_journal(disk, paths)
    return f"finished the interrupted {journal.purpose}"


def _move_new_state(disk: Disk, paths: Paths, journal: Journal) -> str:
    """Move the new state into place. Returns the first source that is lost, or ""."""
    for source, target in journal.place:
        if disk.exists(f"{paths.root}/{source}"):
            _move_or_give_up(disk, paths, journal, source, target)
        elif not disk.exists(f"{paths.root}/{target}"):
            return source
    _sync_parents(disk, paths, journal.place)
    return ""


def _undo(disk: Disk, paths: Paths, journal: Journal, lost: str) -> None:
    """Move the old state back. That is possible only while none of the new state is in place."""
    for source, target in journal.aside:
        if disk.exists(f"{paths.root}/{source}"):
            raise Corrupt(
                f"{paths.journal}: {lost} is gone and {source} is new already",
                remedy=f"move {target} back by hand, or restore again",
            )
    _give_up(disk, paths, journal, journal.aside)


def _move_or_give_up(disk: Disk, paths: Paths, journal: Journal, source: str, target: str) -> None:
    try:
        _move(disk, paths, source, target)
    except OSError as error:
        if error.errno not in _REFUSED:
            raise
        moves = [*journal.aside, *journal.place]
        _give_up(disk, paths, journal, moves[: moves.index((source, target))])
        raise RefusedByState(
            f"cannot rename {paths.root}/{source} to {target}: {error.strerror}; nothing was changed",
            remedy="copy the whole data directory to one volume that this user may write, outside any "
            "container image, and try again there",
        ) from error


def _give_up(disk: Disk, paths: Paths, journal: Journal, done: Sequence[Move]) -> None:
    """Reverse the moves that are done. Each is synced before the next, so that a crash leaves a state from
    which `finish` can continue."""
    for source, target in reversed(done):
        _move(disk, paths, target, source)
        _sync_parents(disk, paths, [(target, source)])
    _remove_journal(disk, paths)
    for _, target in journal.aside:
        directory = posixpath.dirname(f"{paths.root}/{target}")
        if not disk.list(directory):
            disk.remove_tree(directory)


def _move(disk: Disk, paths: Paths, source: str, target: str) -> None:
    target_path = f"{paths.root}/{target}"
    disk.make_dirs(posixpath.dirname(target_path))
    disk.rename(f"{paths.root}/{source}", target_path)


def _sync_parents(disk: Disk, paths: Paths, moves: Iterable[Move]) -> None:
    """Sync targets first: a name must be durable at its new location before it disappears from the old
    one."""
    targets = {posixpath.dirname(f"{paths.root}/{target}") for _, target in moves}
    sources = {posixpath.dirname(f"{paths.root}/{source}") for source, _ in moves}
    for directory in (*sorted(targets), *sorted(sources - targets)):
        if disk.exists(directory):
            disk.sync_dir(directory)


def _remove_journal(disk: Disk, paths: Paths) -> None:
    disk.unlink(paths.journal)
    disk.sync_dir(paths.root)
