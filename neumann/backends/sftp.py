"""Reads and appends with SFTP version 3 (draft-ietf-secsh-filexfer-02), over the pipes of an ssh process.

A packet consists of its length, its type, a request id and a body. To hide the latency, requests are sent in
batches, and the responses are matched to them by id. Strings and data in a body are preceded by their length.

Paths are `host:path`. A lost connection raises EOFError.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
from itertools import islice
from typing import IO

from neumann.backends.activity import note_received
from neumann.env.files import no_file
from neumann.env.interfaces import KINDS, FileStat

SERVERS = (
    "/usr/lib/openssh/sftp-server",
    "/usr/libexec/openssh/sftp-server",
    "/usr/libexec/sftp-server",
    "/usr/libexec/ssh/sftp-server",
    "/usr/lib/ssh/sftp-server",
)
"""Where systems install the server. The shell starts it, so sshd need not have the subsystem enabled."""

_INIT, _OPEN, _CLOSE, _READ, _WRITE, _LSTAT, _STAT, _STATUS = 1, 3, 4, 5, 6, 7, 17, 101
_END_OF_FILE = 1
_ERRORS = {2: errno.ENOENT, 3: errno.EACCES}
_FOR_READING, _FOR_WRITING = struct.pack(">II", 1, 0), struct.pack(">II", 2, 0)
_ATTRIBUTES = struct.Struct(">IQIII")
"""Flags, size, user, group and mode. OpenSSH always sends all of them."""
_READ_BYTES = 32 * 1024
"""The largest read that every server must support."""
_WINDOW = 256
"""The size of a batch. The requests of that many reads must fit into a pipe, or both sides would wait."""


class Sftp:
    """One session. Only one thread may use it at a time."""

    def __init__(self, requests: IO[bytes], responses: IO[bytes]) -> None:
        self._requests = requests
        self._responses = responses
        self._exchange([(_INIT, b"")], first_id=3)  # the version takes the position of the id

    def stat(self, path: str, *, follow: bool = True) -> FileStat:
        """Return the size and the kind of a file. SFTP reports neither its hard links nor its inode."""
        (attributes,) = self._call(path, [(_STAT if follow else _LSTAT, _encode_path(path))])
        _, size, _, _, mode = _ATTRIBUTES.unpack_from(attributes)
        return FileStat(size, 1, 0, KINDS[stat.filemode(mode)[0]], 0)

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`, or fewer if the file ends first."""
        stat = self.stat(path)
        if stat.kind != "file":  # opening a FIFO would block the server
            raise no_file(path, stat.kind)

        (handle,) = self._call(path, [(_OPEN, _encode_path(path) + _FOR_READING)])
        end, data = min(offset + length, stat.size_bytes), bytearray()
        try:
            while offsets := range(offset + len(data), end, _READ_BYTES)[:_WINDOW]:
                ranges = (struct.pack(">QI", at, min(_READ_BYTES, end - at)) for at in offsets)
                for response in self._call(path, [(_READ, handle + one) for one in ranges]):
                    if not response:  # the file was truncated meanwhile
                        return bytes(data)
                    data += response[4:]
                    if len(response) - 4 < _READ_BYTES:  # a short read: request the rest again
                        break
            return bytes(data)
        finally:
            self._exchange([(_CLOSE, handle)])

    def append(self, path: str, data: bytes, offset: int) -> int:
        """Write at `offset`, the end of a file that has no other writer. Returns by how much it has grown."""
        (handle,) = self._call(path, [(_OPEN, _encode_path(path) + _FOR_WRITING)])
        pieces = ((at, data[at : at + _READ_BYTES]) for at in range(0, len(data), _READ_BYTES))
        writes = ((_WRITE, handle + struct.pack(">QI", offset + at, len(one)) + one) for at, one in pieces)
        failures: list[bool] = []
        while not any(failures) and (window := [*islice(writes, _WINDOW)]):
            failures += [any(status[:4]) for _, status in self._exchange(window)]
        [(_, closed)] = self._exchange([(_CLOSE, handle)])
        if any(closed[:4]) or failures != sorted(failures):  # the file may have a hole
            raise OSError(errno.EIO, "a write failed on that host; its disk may be full", path)
        return max(0, self.stat(path).size_bytes - offset) if any(failures) else len(data)

    def _call(self, path: str, requests: list[tuple[int, bytes]]) -> list[bytes]:
        """Send requests of one type, and return the body of each response, or b"" at the end of a file.

        Any other status response raises an OSError for `path`.
        """
        bodies = []
        for kind, body in self._exchange(requests):
            code = int.from_bytes(body[:4])
            if kind == _STATUS and (requests[0][0], code) != (_READ, _END_OF_FILE):
                number = _ERRORS.get(code, errno.EIO)
                raise OSError(number, os.strerror(number), path)
            bodies.append(b"" if kind == _STATUS else body)
        return bodies

    def _exchange(self, requests: list[tuple[int, bytes]], first_id: int = 0) -> list[tuple[int, bytes]]:
        """Send a batch of requests, and return their responses in the same order."""
        try:
            for number, (kind, body) in enumerate(requests, first_id):
                self._requests.write(struct.pack(">IBI", 5 + len(body), kind, number) + body)
            self._requests.flush()
        except OSError as error:
            raise EOFError from error

        responses = {}
        for _ in requests:
            size, kind, number = struct.unpack(">IBI", self._receive(9))
            responses[number] = kind, self._receive(size - 5)
        return [responses[number] for number in sorted(responses)]

    def _receive(self, size: int) -> bytes:
        data = self._responses.read(size)
        if len(data) < size:
            raise EOFError
        note_received()
        return data


def _encode_path(path: str) -> bytes:
    """Encode the part of `host:path` after the colon as an SFTP string."""
    name = os.fsencode(path.partition(":")[2] or ".")
    return struct.pack(">I", len(name)) + name
