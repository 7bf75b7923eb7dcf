"""The places where files are archived, and how each gives a file its name, whole and durable.

A `Destination` creates a file atomically, and only under a free name: a reader sees all of it or nothing, and
an existing file keeps its name. When a call returns, its effect survives a power loss at that place. A
failure is an OSError or Unavailable. The call may have taken effect all the same, and may be repeated.

    directory   here or on another host: temporary name, sync, read back, link, sync the directory
    store       a put that succeeds only if the name is free; then read back
"""

from __future__ import annotations

import contextlib
import errno
import posixpath
import sys
from typing import TYPE_CHECKING, NamedTuple, Protocol

from neumann.archive.sources import directory, is_store, place
from neumann.backends.router import Backends
from neumann.env.doors import WritableFiles
from neumann.env.files import read_file, write_new
from neumann.errors import Corrupt, RefusedByState, Unavailable
from neumann.format import names

if TYPE_CHECKING:  # wal-push runs for each segment, and most archives are no object store
    from neumann.backends.s3 import ObjectFiles

_NO_LINKS = frozenset({errno.EPERM, errno.ENOTSUP, errno.ENOSYS})
"""What link(2) says on FAT, exFAT and some network file systems."""


class StoredFile(NamedTuple):
    """A file at the destination. `tag` identifies an object in a store, for `replace`."""

    data: bytes
    tag: str = ""


class Destination(Protocol):
    """One directory of files; `place` is its name.

    A file takes up to `appends_max` appends. Wait `append_interval_s` between two of them.
    """

    location: str
    appends_max: int
    append_interval_s: float

    def list(self) -> list[str]:
        """The names in it, sorted."""
        ...

    def head(self, name: str, length: int) -> bytes:
        """The first bytes of a file."""
        ...

    def read(self, name: str) -> StoredFile | None:
        """All of a file; None if it is not there."""
        ...

    def is_durable(self, name: str) -> bool:
        """Make an existing file durable; False if only a new copy can be."""
        ...

    def create(self, name: str, data: bytes) -> None:
        """Create a file. If the name is taken, raise FileExistsError and change nothing."""
        ...

    def replace(self, name: str, data: bytes, old: StoredFile) -> None:
        """Replace the file that was read as `old`. FileExistsError if another one is seen in its place."""
        ...

    def append(self, name: str, data: bytes, offset: int) -> None:
        """Write at the end of a file, which is at `offset`; 0 begins the file. Durable when it returns.
        Unavailable if another program has begun, cut or removed the file meanwhile."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file, if it is there."""
        ...

    def settle(self, name: str) -> None:
        """Finish a push: remove what killed pushes of this file left, and make names durable."""
        ...


def destination(places: Backends, name: str, token: bytes) -> Destination:
    """The destination at a place, which must exist. `token`: random bytes for temporary names."""
    if is_store(name):
        path = place(name, "the archive")
        objects = places.objects(path)
        assert objects is not None
        objects.check_bucket(path)
        return StoreDestination(objects, path)
    return directory_destination(places.host(name) or places.disk, name, token)


def directory_destination(files: WritableFiles, name: str, token: bytes) -> DirectoryDestination:
    """The same for a place that is known to be a directory of `files`."""
    return DirectoryDestination(files, directory(files, name, "the archive"), token)


class DirectoryDestination:
    """A directory as a Destination; see the module."""

    appends_max, append_interval_s = sys.maxsize, 0.0

    def __init__(self, files: WritableFiles, path: str, token: bytes) -> None:
        self.location = path
        self._files = files
        self._token = token.hex()
        self._temporary: set[str] = set()
        self._has_listed = False

    def list(self) -> list[str]:
        listed = self._files.list(self.location)
        self._temporary = {name for name in listed if name.endswith(names.TEMPORARY)}
        self._has_listed = True
        return listed

    def head(self, name: str, length: int) -> bytes:
        file = self._files.open(f"{self.location}/{name}")
        try:
            return file.pread(length, 0)
        finally:
            file.close()

    def read(self, name: str) -> StoredFile | None:
        try:
            return StoredFile(read_file(self._files, f"{self.location}/{name}"))
        except FileNotFoundError:
            return None

    def is_durable(self, name: str) -> bool:
        file = self._files.open(f"{self.location}/{name}")
        try:
            file.sync()
        except OSError:
            return False
        finally:
            file.close()
        return True

    def create(self, name: str, data: bytes) -> None:
        temporary = self._copy(name, data)
        try:
            self._files.link(temporary, f"{self.location}/{name}")
        except FileNotFoundError as error:
            if self._files.exists(f"{self.location}/{name}"):  # the other push was faster
                raise FileExistsError(errno.EEXIST, "is there by now", name) from error
            raise self._another(name) from error
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            raise RefusedByState(
                f"{self.location} is on a file system without hard links: a file can't get its name there "
                "without the risk of replacing another",
                remedy="archive to another file system, such as ext4, XFS or NFS",
            ) from error
        finally:
            self._unlink(temporary)

    def replace(self, name: str, data: bytes, old: StoredFile) -> None:
        temporary = self._copy(name, data)
        try:
            self._files.rename(temporary, f"{self.location}/{name}")
        except FileNotFoundError as error:
            raise self._another(name) from error

    def append(self, name: str, data: bytes, offset: int) -> None:
        path = f"{self.location}/{name}"
        try:
            file = self._files.open(path, write=True, create=not offset)
            try:
                if file.size() < offset:
                    raise _appended(path)
                file.pwrite(data, offset)
                file.sync()
            finally:
                file.close()
        except (FileExistsError, FileNotFoundError) as error:
            raise _appended(path) from error
        if not offset:
            self._files.sync_dir(self.location)

    def remove(self, name: str) -> None:
        self._remove_leftovers(name)
        self._unlink(f"{self.location}/{name}")

    def settle(self, name: str) -> None:
        self._remove_leftovers(name)
        self._files.sync_dir(self.location)

    def _remove_leftovers(self, name: str) -> None:
        """Remove temporary copies of killed pushes of this file. A push that still runs fails, and is
        repeated. An archive may have 100,000 files, so this goes by the last listing."""
        if not self._has_listed:
            self.list()
        for other in sorted(self._temporary):
            token = other.removeprefix(f"{name}.").removesuffix(names.TEMPORARY)
            if other == f"{name}.{token}{names.TEMPORARY}" and "." not in token:
                self._unlink(f"{self.location}/{other}")

    def _copy(self, name: str, data: bytes) -> str:
        """Write the bytes under a temporary name, sync them, and read them back."""
        self._remove_leftovers(name)
        path = f"{self.location}/{name}.{self._token}{names.TEMPORARY}"
        self._temporary.add(posixpath.basename(path))
        try:
            write_new(self._files, path, data)
            if read_file(self._files, path) != data:
                raise _not_as_written(f"{self.location}/{name}")
        except FileNotFoundError as error:  # the other one has removed it, as what a killed push left
            raise self._another(name) from error
        except BaseException:
            # If this fails too, the next push of the file removes the copy.
            with contextlib.suppress(OSError, Unavailable):
                self._unlink(path)
            raise
        return path

    def _another(self, name: str) -> Unavailable:
        return Unavailable(f"another wal-push of {self.location}/{name} is at work", remedy="try again")

    def _unlink(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._files.unlink(path)
        self._temporary.discard(posixpath.basename(path))


class StoreDestination:
    """An object store as a Destination; see the module. A put is durable when it returns."""

    appends_max = 1  # an object can't grow
    append_interval_s = 0.25  # so that a segment has not too many of them

    def __init__(self, objects: ObjectFiles, path: str) -> None:
        self.location = path
        self._objects = objects

    def list(self) -> list[str]:
        return self._objects.list(self.location)

    def head(self, name: str, length: int) -> bytes:
        return self._objects.open(f"{self.location}/{name}").pread(length, 0)

    def read(self, name: str) -> StoredFile | None:
        try:
            found = self._objects.get(f"{self.location}/{name}")
        except FileNotFoundError:
            return None
        return StoredFile(found.data, found.tag)

    def is_durable(self, name: str) -> bool:
        return True

    def create(self, name: str, data: bytes) -> None:
        self._objects.create(f"{self.location}/{name}", data)
        self._read_back(name, data)

    def replace(self, name: str, data: bytes, old: StoredFile) -> None:
        self._objects.replace(f"{self.location}/{name}", data, old.tag)
        self._read_back(name, data)

    def append(self, name: str, data: bytes, offset: int) -> None:
        """An object can't grow, so each append makes one, and none is written again. Of two programs that
        continue the same log, one gets the name, and the other goes on behind that."""
        path = f"{self.location}/{name}"
        assert not offset, "appends_max is 1"
        try:
            self._objects.create(path, data)
        except FileExistsError as error:
            raise _appended(path) from error

    def remove(self, name: str) -> None:
        self._objects.delete(f"{self.location}/{name}")

    def settle(self, name: str) -> None:
        """Nothing is left to do."""

    def _read_back(self, name: str, data: bytes) -> None:
        found = self.read(name)
        if found is None or found.data != data:
            raise _not_as_written(f"{self.location}/{name}")


def _appended(path: str) -> Unavailable:
    return Unavailable(f"another program writes {path} too", remedy="try again")


def _not_as_written(path: str) -> Corrupt:
    return Corrupt(f"{path}: what was written there is not what is read back", remedy="check that place")
