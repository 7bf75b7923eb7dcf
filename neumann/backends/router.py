"""Files by any name: `/path` on this machine, `host:path` on another host, `s3://bucket/key` in a store.

So code can read an archive or a snapshot by its path, wherever it is. `close` ends the connections.
The modules for other places are loaded when a path names one.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from neumann.backends.remote import SCHEME, ReadAhead
from neumann.env.disk import RealDisk
from neumann.env.doors import Files, FileStat, ReadableFile

if TYPE_CHECKING:
    from neumann.backends.s3 import ObjectFiles
    from neumann.backends.ssh import SshFiles

_HOST_PATH = re.compile(r"([A-Za-z0-9_][A-Za-z0-9_.@-]*):.*", re.DOTALL)


def host_of(path: str) -> str:
    """The host in `host:path`, or "" for other names."""
    found = None if path.startswith(SCHEME) else _HOST_PATH.fullmatch(path)
    return found[1] if found else ""


def is_elsewhere(path: str) -> bool:
    """Whether this names a file on another host or in an object store."""
    return path.startswith(SCHEME) or bool(host_of(path))


class Backends:
    """See the module, and doors.Files."""

    def __init__(self, disk: RealDisk) -> None:
        self.disk = disk
        self._hosts: dict[str, SshFiles] = {}
        self._objects: ObjectFiles | None = None

    def open(self, path: str) -> ReadableFile:
        files = self._of(path)
        return files.open(path) if files is self.disk else ReadAhead(files.open(path))

    def exists(self, path: str) -> bool:
        return self._of(path).exists(path)

    def stat(self, path: str) -> FileStat:
        return self._of(path).stat(path)

    def list(self, path: str) -> list[str]:
        return self._of(path).list(path)

    def read_link(self, path: str) -> str:
        return self._of(path).read_link(path)

    def host(self, path: str) -> SshFiles | None:
        """The files of the host in `path`, or None if it names none."""
        host = host_of(path)
        if host and host not in self._hosts:
            from neumann.backends.ssh import SshFiles

            self._hosts[host] = SshFiles(host)
        return self._hosts.get(host)

    def objects(self, path: str) -> ObjectFiles | None:
        """The object store, or None if `path` names none."""
        if not path.startswith(SCHEME):
            return None
        if self._objects is None:
            from neumann.backends.s3 import ObjectFiles

            self._objects = ObjectFiles()
        return self._objects

    def another(self) -> Backends:
        """The same places for another thread, with its own connections to hosts. Listings are copied; one
        client of the object store serves all threads."""
        made = Backends(self.disk)
        made._hosts = {host: files.another() for host, files in self._hosts.items()}
        made._objects = self._objects
        return made

    def close(self) -> None:
        """End the connections. They open again when they are needed."""
        for host in self._hosts.values():
            host.close()

    def _of(self, path: str) -> Files:
        return self.objects(path) or self.host(path) or self.disk
