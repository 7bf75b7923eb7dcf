"""Copies a table into a repository: checked on its way, read back, and only then under its name.

The check reads the table in order, from its first byte to its last block. So what was checked is what is
sent, and a damaged table of a node never gets into a repository. A file system gets a temporary file, which
is renamed at the end. An object store gets an upload, which nobody sees before it ends.
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Callable
from typing import Protocol

from neumann.backends.remote import ReadAhead
from neumann.backends.s3 import ObjectFiles, Upload
from neumann.backup.repository import RepositoryFiles
from neumann.env.doors import Openable, ReadableFile, WritableFiles
from neumann.errors import Corrupt, NeumannError
from neumann.format import names
from neumann.format.manifest import TableRef
from neumann.store.table_reader import Table

PART_BYTES = 16 * 1024 * 1024
Moved = Callable[[int], None]
"""Called with the number of bytes of each part that was written."""


class _Target(Protocol):
    """A file that is being written, and has no name yet."""

    def append(self, data: bytes) -> None:
        """Write at its end."""
        ...

    def finish(self, ref: TableRef) -> None:
        """Read it back, and give it its name, durably."""
        ...

    def abort(self) -> None:
        """Remove it."""
        ...


def copy_table(
    source: Openable, path: str, ref: TableRef, repository: RepositoryFiles, target: str, moved: Moved
) -> None:
    """Copy the table at `path` of `source` to `target` in the repository. Corrupt if the source is damaged,
    or if the repository returns other bytes than it was given."""
    writing = _begin(repository, f"{repository.location}/{target}")
    try:
        copied = _Copied(source.open(path), writing, moved)
        table = Table(_One(copied), path, ref)  # closes the file when it is forgotten
        table.check()
        copied.finish()
        writing.finish(ref)
    except BaseException:
        # If this fails too, the next backup removes what is left.
        with contextlib.suppress(OSError, NeumannError):
            writing.abort()
        raise


class _Copied:
    """A file that is written elsewhere while it is read."""

    def __init__(self, file: ReadableFile, target: _Target, moved: Moved) -> None:
        self._file = ReadAhead(file)
        self._target = target
        self._moved = moved
        self._end = 0
        self._held = bytearray()

    def pread(self, length: int, offset: int) -> bytes:
        data = self._file.pread(length, offset)
        if offset == self._end:
            self._end += len(data)
            self._held += data
            if len(self._held) >= PART_BYTES:
                self._flush()
        return data

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()

    def finish(self) -> None:
        """Copy what no check has read in order: the index and the footer, which were read first."""
        self.pread(self.size() - self._end, self._end)
        self._flush()

    def _flush(self) -> None:
        data, self._held = bytes(self._held), bytearray()
        if data:
            self._target.append(data)
            self._moved(len(data))


class _One:
    """A single open file as Openable."""

    def __init__(self, file: ReadableFile) -> None:
        self._file = file

    def open(self, path: str) -> ReadableFile:
        return self._file


# --- where it goes -------------------------------------------------------------------------------


def _begin(repository: RepositoryFiles, path: str) -> _Target:
    if (objects := repository.files.objects(path)) is not None:
        return _NewObject(objects, path)
    return _NewFile(repository.disk, path, repository.token)


class _NewFile:
    """In a directory, here or on another host."""

    def __init__(self, files: WritableFiles, path: str, token: bytes) -> None:
        self._files = files
        self._path = path
        self._temporary = f"{path}.{token.hex()}{names.TEMPORARY}"
        self._directory = posixpath.dirname(path)
        files.make_dirs(self._directory)
        if files.exists(self._temporary):
            files.unlink(self._temporary)
        self._file = files.open(self._temporary, write=True, create=True)
        self._is_closed = False
        self._end = 0

    def append(self, data: bytes) -> None:
        self._file.pwrite(data, self._end)
        self._end += len(data)

    def finish(self, ref: TableRef) -> None:
        try:
            self._file.sync()
        finally:
            self._close()
        Table(self._files, self._temporary, ref).check()
        self._files.rename(self._temporary, self._path)
        self._files.sync_dir(self._directory)

    def abort(self) -> None:
        self._close()
        self._files.unlink(self._temporary)

    def _close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._file.close()


class _NewObject:
    """In an object store. What fits into one part needs no upload in parts."""

    def __init__(self, objects: ObjectFiles, path: str) -> None:
        self._objects = objects
        self._path = path
        self._only = b""
        self._upload: Upload | None = None

    def append(self, data: bytes) -> None:
        if self._upload is None and not self._only:
            self._only = data
            return
        if self._upload is None:
            self._upload = self._objects.upload(self._path)
            self._upload.append(self._only)
        self._upload.append(data)

    def finish(self, ref: TableRef) -> None:
        if self._upload is None:
            self._objects.put(self._path, self._only)
        else:
            self._upload.finish()
            self._upload = None
        try:
            Table(_One(ReadAhead(self._objects.open(self._path))), self._path, ref).check()
        except Corrupt:
            self._objects.delete(self._path)
            raise

    def abort(self) -> None:
        if self._upload is not None:
            self._upload.abort()
