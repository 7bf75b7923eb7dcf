"""The undo file of a revert. It has every batch that may have been committed, even after a kill.

A batch is saved in FILE.pending before it is sent. That file is removed when FILE has the batch, or when the
batch is refused.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from neumann.env.disk import RealDisk
from neumann.errors import BadInput

PENDING_SUFFIX = ".pending"
_NEW_FILE = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_EXCL
_OWNER_ONLY = 0o600


class LineJournal:
    """Each method returns when its lines are durable."""

    def __init__(self, path: str, descriptor: int) -> None:
        self.path = path
        self.pending_path = path + PENDING_SUFFIX
        self._descriptor = descriptor

    @property
    def is_pending(self) -> bool:
        return os.path.lexists(self.pending_path)

    @property
    def is_empty(self) -> bool:
        return not os.fstat(self._descriptor).st_size and not self.is_pending

    def prepare(self, lines: Iterable[str]) -> None:
        """Save the lines of a batch that is about to be sent."""
        descriptor = os.open(self.pending_path, _NEW_FILE, _OWNER_ONLY)
        try:
            _append(descriptor, lines)
            RealDisk().sync_dir(os.path.dirname(self.path))
        except BaseException:
            self.abort()
            raise
        finally:
            os.close(descriptor)

    def commit(self, lines: Iterable[str]) -> None:
        """Append the final lines of that batch."""
        _append(self._descriptor, lines)
        os.unlink(self.pending_path)

    def abort(self) -> None:
        """Forget that batch."""
        with suppress(FileNotFoundError):
            os.unlink(self.pending_path)


@contextmanager
def open_journal(path: str) -> Iterator[LineJournal]:
    """Create a file that only its owner can read. It is removed if it stays empty."""
    remedy = "name a new file in a writable directory with --undo-file"
    if os.path.lexists(path + PENDING_SUFFIX):
        raise BadInput(
            f"{path}{PENDING_SUFFIX} is from an earlier revert; nothing was written", remedy=remedy
        )
    try:
        descriptor = os.open(path, _NEW_FILE, _OWNER_ONLY)
    except OSError as error:
        raise BadInput(
            f"cannot create {path}: {error.strerror}; nothing was written", remedy=remedy
        ) from error
    journal = LineJournal(path, descriptor)
    try:
        yield journal
    finally:
        is_empty = journal.is_empty
        os.close(descriptor)
        if is_empty:
            os.unlink(path)


def _append(descriptor: int, lines: Iterable[str]) -> None:
    """A failed append leaves no partial line."""
    size = os.fstat(descriptor).st_size
    try:
        with open(descriptor, "a", encoding="utf-8", newline="", closefd=False) as file:
            file.writelines(f"{line}\n" for line in lines)  # One string could take gigabytes.
    except OSError:
        os.ftruncate(descriptor, size)
        raise
    os.fsync(descriptor)
