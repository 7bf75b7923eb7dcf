"""Opens the inputs and outputs of import, export and revert, which may be files, pipes or devices."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, BinaryIO, TextIO

from neumann.env.disk import sync_name
from neumann.env.files import naming_full_disk
from neumann.env.scratch import naming_full_tmpdir

_GROUP_READABLE = 0o640
"""The mode of data files and backups."""
_OWNER_ONLY = 0o600


@contextmanager
def rewindable(file: BinaryIO) -> Iterator[BinaryIO]:
    """Provide the rest of `file` as a seekable file that starts at offset 0.

    A pipe, or a file that was partly read, is copied to an anonymous temporary file first.
    """
    if file.seekable() and file.tell() == 0:
        yield file
        return
    with naming_full_tmpdir(tempfile.gettempdir()), tempfile.TemporaryFile() as copy:
        shutil.copyfileobj(file, copy)
        copy.seek(0)
        yield copy


@contextmanager
def spool() -> Iterator[IO[str]]:
    """Open an anonymous temporary file for text."""
    with naming_full_tmpdir(tempfile.gettempdir()), tempfile.TemporaryFile("w+", encoding="utf-8") as file:
        yield file


@contextmanager
def private_output(path: str) -> Iterator[TextIO]:
    """Open a text file for writing that appears at `path` only when it is complete.

    Its mode is 0640 or stricter, and never wider than that of the file it replaces. A pipe or device is
    written directly.
    """
    try:
        existing = os.stat(path)
    except FileNotFoundError:
        existing = None
    if existing is not None and not stat.S_ISREG(existing.st_mode):
        with naming_full_disk(path), open(path, "w", encoding="utf-8", newline="") as file:
            yield file
    else:
        with _atomic_output(os.path.realpath(path), existing) as output:
            yield output


@contextmanager
def _atomic_output(path: str, existing: os.stat_result | None) -> Iterator[TextIO]:
    """Open a temporary file that replaces `path` on success. `existing` describes the file now at `path`."""
    # The name is random, because in /tmp another user could plant a file under a predictable one.
    temporary = f"{path}.{os.urandom(4).hex()}.tmp"
    mode = _OWNER_ONLY if existing else _GROUP_READABLE
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None  # Report the name that the user knows.

    try:
        with naming_full_disk(path), open(descriptor, "w", encoding="utf-8", newline="") as file:
            if existing is not None:
                # The existing file's group permission must not pass to a different group.
                is_same_group = os.fstat(descriptor).st_gid == existing.st_gid
                os.fchmod(descriptor, existing.st_mode & (_GROUP_READABLE if is_same_group else _OWNER_ONLY))
            yield file
            file.flush()
            os.fsync(descriptor)
        os.replace(temporary, path)
        sync_name(path)
    except BaseException:
        with suppress(FileNotFoundError):
            os.unlink(temporary)
        raise
