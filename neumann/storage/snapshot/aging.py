"""Finds the files of published snapshots that `find raft/snapshots -mtime +7 -delete` would soon delete.

Hard links share their modification time, so that job also matches old table files in today's snapshots.
The scrub (node/replica/files/scrub.py) verifies these files, and then refreshes their time.
"""

from __future__ import annotations

from contextlib import suppress

from neumann.env.interfaces import Disk
from neumann.format import names
from neumann.format.names import Paths
from neumann.storage.snapshot.publish import REQUESTED

REFRESH_AGE_NS = 6 * 86_400 * 1_000_000_000
"""`-mtime +7` matches from the age of eight days, which leaves two days to read the files."""


def old_files(disk: Disk, paths: Paths, now_ns: int) -> list[str]:
    """The files, directories and the link `latest` that are due. A table file is listed under one name."""
    due: dict[int | str, str] = {}
    for path in _own_paths(disk, paths):
        with suppress(FileNotFoundError):  # pruned or merged since the listing
            if now_ns - disk.modified_ns(path) >= REFRESH_AGE_NS:
                is_table = names.parse_table(path.rpartition("/")[2])
                due.setdefault(disk.stat(path).inode if is_table else path, path)
    return list(due.values())


def _own_paths(disk: Disk, paths: Paths) -> list[str]:
    """Includes the table files in store/, which the next snapshot will link, and the directories, because
    `find` fails on an old one that is not empty. Files that a user has put there are left out."""
    own = [f"{paths.snapshots}/{names.LATEST}", paths.snapshots]
    for snapshot in filter(names.parse_snapshot, disk.list(paths.snapshots)):
        directory = f"{paths.snapshots}/{snapshot}"
        with suppress(NotADirectoryError):
            files = [names.MANIFEST, REQUESTED, *filter(names.parse_table, disk.list(directory))]
            own += [directory, *(f"{directory}/{name}" for name in files)]
    return own + [f"{paths.store}/{name}" for name in filter(names.parse_table, disk.list(paths.store))]
