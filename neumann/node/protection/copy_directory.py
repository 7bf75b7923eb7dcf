"""Tells whether the directory into which an archive_command copies is a repository, without `[backup] repo`.

It may also be a spool that another program empties, or have log whose backups are elsewhere and which a job
prunes. Both look like a loss. So it counts as a repository only once this node has seen it restorable, with a
backup beside the log. The note raft/restorable remembers that, because a wiped directory no longer shows it.
Each node has its own note, in any role: a replicated row would be wrong where the path is on a node's disk.
"""

import contextlib

from neumann.backup.archive import copy_command
from neumann.config import Config
from neumann.env.files import read_small_file, write_durable
from neumann.env.interfaces import Disk, Files
from neumann.errors import NeumannError
from neumann.format import names, small_files
from neumann.format.names import Paths
from neumann.format.node_files import encode_note
from neumann.remedy import admin_command, reload_or_restart


def location_of(config: Config) -> str:
    """Return the local directory into whose wal/ the command copies, or "" if it shows none.

    A remote location is never derived, because the command's options may select another endpoint or account.
    """
    location = copy_command.repository(config.wal.archive_command)
    return location if location.startswith("/") else ""


def has_backup(files: Files, location: str) -> bool:
    """Return whether a directory has a snapshot beside its log. This blocks."""
    return any(map(names.parse_snapshot, files.list(f"{location}/{names.SNAPSHOTS}")))


def loss_remedy(location: str) -> str:
    """Return the advice for a directory that was restorable, and now lacks archived log."""
    verify = admin_command("verify", "--repo", location)
    backup = admin_command("backup", "--repo", location)

    # The repair comes first, because a backup lets the node drop the log that could fill a gap.
    return (
        f"check that {location} is mounted; to see how to put the missing files back: {verify}; "
        f"if they are lost, take a new base backup: {backup}; if another program moves the files on, set "
        "[backup] repo to where they arrive, or let archive_command copy to a directory that is not named "
        f"{names.WAL}, and {reload_or_restart()}"
    )


class RestorableNote:
    """The note that names the directory which this node has seen restorable, with a backup."""

    def __init__(self, disk: Disk, paths: Paths) -> None:
        self._disk = disk
        self._paths = paths
        self._noted = ""
        """What this run has noted. It counts even if the disk had no space for it."""

    def has(self, location: str) -> bool:
        """Return whether the note names this directory, or may have before it became unreadable."""
        if self._noted:
            return self._noted == location
        try:
            return read_small_file(self._disk, self._paths, small_files.RESTORABLE) == [location]
        except NeumannError, OSError:
            return True

    def write(self, location: str) -> None:
        if self._noted != location:
            self._noted = location
            with contextlib.suppress(NeumannError, OSError):
                write_durable(self._disk, self._paths.restorable, encode_note([location]))
