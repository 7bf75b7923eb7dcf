"""Remembers that a data directory was opened with `protect`, so that an `open` without it can't write.

The *note* is an empty file in the directory. It holds no settings: the directory may be a copy, which must
never upload to the original's repository. Its name is hidden, so released versions ignore it, and it outlasts
a restore into the directory. `archive_stop` deletes it.

A restore leaves another empty file, raft/was-encrypted, in a clone of an encrypted repository.
"""

import shlex

from neumann.config import Config
from neumann.env import local
from neumann.env.files import read_file, write_durable
from neumann.env.interfaces import Disk
from neumann.env.loggers import get_logger
from neumann.errors import Corrupt, RefusedByState, WrongKey
from neumann.format.ids import Timeline
from neumann.format.names import Paths
from neumann.remedy import admin_command, shell_word

log = get_logger(__name__)


def write(disk: Disk, root: str) -> None:
    """Remember the protection. A full disk does not prevent the start."""
    path, _ = local.protection_notes(root)
    try:
        if not disk.exists(path):
            write_durable(disk, path, b"")
    except OSError as error:
        log.warning("%s could not be written, so an open without protect may write: %s", path, error)


def find(disk: Disk, root: str) -> list[str]:
    """Return the files that show a protected run. Release 0.4.0 left only the note of its last upload."""
    return list(filter(disk.exists, local.protection_notes(root)))


def record_upload(disk: Disk, config: Config, timeline: Timeline, index: int) -> None:
    """Write the upload note, after a `close` that has uploaded this timeline up to `index`."""
    path = _upload_note_path(config.node.data_dir)
    try:
        write_durable(disk, path, f"{config.backup.protect} {timeline} {index}".encode())
    except OSError as error:
        log.warning("all writes are uploaded, but %s could not be written: %s", path, error)


def uploaded_index(disk: Disk, config: Config, timeline: Timeline) -> int:
    """Return how far the last successful `close` uploaded this timeline, or 0 without a readable note."""
    prefix = f"{config.backup.protect} {timeline} ".encode()
    try:
        # The note of another repository or timeline keeps its prefix, which causes a ValueError.
        return int(read_file(disk, _upload_note_path(config.node.data_dir)).removeprefix(prefix))
    except OSError, Corrupt, ValueError:
        return 0


def _upload_note_path(root: str) -> str:
    """Return the path of the upload note (embedded/closing.py), which holds: REPOSITORY TIMELINE INDEX."""
    _, path = local.protection_notes(root)
    return path


def last_repository(disk: Disk, root: str) -> str:
    """Return the repository of the last successful `close`, or "" without a readable note."""
    try:
        location, _timeline, _index = read_file(disk, _upload_note_path(root)).decode().rsplit(" ", 2)
    except OSError, Corrupt, ValueError:
        return ""
    return location


def write_refusal(disk: Disk, config: Config) -> RefusedByState | None:
    """Return the error for every write, if a protected store without peers is open without `protect`."""
    root = config.node.data_dir
    if config.archives or config.node.others or not find(disk, root):
        return None
    return RefusedByState(
        f"{root} is a protected store, but is open without protect, so no backup would have its writes",
        remedy="pass protect and the application's other settings to open, or in the OPTIONS of a Django "
        'cache; in a copy, or to end protection on purpose, call archive_stop("unprotected")',
    )


def record_key(disk: Disk, config: Config) -> None:
    """Remember that the application has an encryption key. A full disk does not prevent the start.

    A command that opens the stopped store lacks that setting, and must not take a backup in clear text.
    """
    path = local.key_note(config.node.data_dir)
    if not config.backup.encryption_key_file or disk.exists(path):
        return

    try:
        write_durable(disk, path, b"")
    except OSError as error:
        log.warning("%s could not be written, so a command may back up in clear text: %s", path, error)


def require_key(disk: Disk, config: Config) -> None:
    """Raise WrongKey if a clone of an encrypted repository has `protect`, but no key.

    Call this before anything is written to the repository, which would make it an unencrypted one.
    """
    paths = Paths(config.node.data_dir)
    if config.backup.protect and not config.backup.encryption_key_file and disk.exists(paths.was_encrypted):
        raise WrongKey(
            f"refusing to write clear text to {config.backup.protect}: "
            f"{paths.root} is a clone of an encrypted repository",
            remedy="set encryption_key_file beside protect; "
            f"or, to allow clear text: rm {shell_word(paths.was_encrypted)}",
        )


def warning(disk: Disk, config: Config) -> str:
    """Return a warning for `log` if a protected member of a cluster is open without `protect`, or "".

    Its writes are not refused, because its peers may still have the setting.
    """
    root = config.node.data_dir
    if config.backup.protect or not config.node.others or not (notes := find(disk, root)):
        return ""

    # Only the leader runs archive_stop, so the other members keep their notes.
    stop = admin_command("archive-stop", "--reason", "unprotected", on=config.node_flags)
    return (
        f"{root} is a protected store, but is open without protect: its writes reach no repository until it "
        "is opened with protect again. Unless it is a copy, pass protect and the application's other "
        'settings to open. To end protection on purpose, call archive_stop("unprotected"), or, while the '
        f"store is open, run {stop}; then, on each member: {shlex.join(['rm', '-f', *notes])}"
    )
