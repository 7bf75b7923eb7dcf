"""Remembers which table files a restore has downloaded and verified, to save a second download.

The first backup after a restore consists mostly of these files, so its check can read the node's copies. The
restore lists them in a *note*, the file `scratch/downloaded`. The note is only a cache: without it, the check
reads everything from the repository.
"""

import contextlib
import posixpath
from collections.abc import Sequence
from typing import NamedTuple

from neumann.backends.router import Backends, entry_of
from neumann.backup.replay.download import Original, locate
from neumann.env.files import read_small_file, write_new
from neumann.env.interfaces import Disk
from neumann.env.loggers import get_logger
from neumann.format import names, small_files
from neumann.format.manifest import Manifest, TableRef
from neumann.format.names import Paths
from neumann.format.node_files import encode_note

_log = get_logger("neumann.restore")


class _Note(NamedTuple):
    """The restored backup and its files. Stored as a flat list of strings, with three for each file."""

    repository: str
    backup: str
    originals: Sequence[Original]


def note_path(paths: Paths) -> str:
    """Return the path of the note in a data directory."""
    return small_files.DOWNLOADED.path(paths)


def remember(disk: Disk, paths: Paths, repository: str, backup: str, copied: Sequence[Original]) -> None:
    """Write the note for the files that a finished restore has copied from a backup."""
    # Omit a file without a version, because nothing would show that it has changed.
    words = [str(field) for original in copied if original.version for field in original]
    if not repository or not words:
        return

    try:
        _forget(disk, paths)
        write_new(disk, note_path(paths), encode_note([repository, backup, *words]))
    except (OSError, UnicodeError) as error:
        _log.warning("the check of the next backup will download all of it: %s", error)


def local_copies(
    files: Backends, paths: Paths, repository: str, directory: str, backup: Manifest
) -> dict[TableRef, str]:
    """Return the local paths at which a check may read table files of the backup in `directory`.

    A file qualifies if the restore has read it, it has not changed in the repository since, and the node
    still has it.
    """
    note = _read(files.disk, paths)
    if note is None or note.repository != repository:
        return {}

    noted = {posixpath.basename(original.path): original for original in note.originals}
    refs = [ref for ref in backup.tables if names.table_name(ref.digest) in noted]
    copies = {}
    for ref, stored in locate(files, directory, refs).items():
        name = names.table_name(ref.digest)
        if not _is_unchanged(files, noted[name], stored):
            continue
        local_paths = f"{paths.snapshots}/{backup.snapshot_id}/{name}", f"{paths.store}/{name}"
        if path := next(filter(files.disk.exists, local_paths), ""):
            copies[ref] = path
    return copies


def _is_unchanged(files: Backends, read: Original, stored: Original) -> bool:
    """Return whether `stored` is still the file that the restore has read, and is not in cold storage."""
    # In a directory, a later backup has the same file as a hard link. Its version includes the inode.
    is_same_file = read.path == stored.path or files.backend(stored.path).capabilities.hard_links
    is_same_content = (read.size, read.version) == (stored.size, stored.version)
    return is_same_file and is_same_content and not entry_of(files, stored.path).is_cold


def forget_after_check(disk: Disk, paths: Paths, backup: str) -> None:
    """Delete the note after a check of `backup`, unless that is the restored backup itself.

    The note serves only the first backup after the restore.
    """
    note = _read(disk, paths)
    if note is None or note.backup != backup:
        _forget(disk, paths)


def _read(disk: Disk, paths: Paths) -> _Note | None:
    note = read_small_file(disk, paths, small_files.DOWNLOADED)
    if note is None:
        return None

    repository, backup, *words = note
    files = zip(words[::3], map(int, words[1::3]), words[2::3], strict=True)
    return _Note(repository, backup, [Original(*fields) for fields in files])


def _forget(disk: Disk, paths: Paths) -> None:
    with contextlib.suppress(FileNotFoundError):
        disk.unlink(note_path(paths))
