"""The file raft/archived, in which a node notes what it has just sent to the archive.

The archiver sends a file first, and then records that in the log. After a crash or a lost leadership in
between, it would send the file again, which many an `archive_command` refuses. The note lets it skip the
file instead.

The note's first line is a digest of the *destination*: the command, or the repository. The other lines name
the timeline's history file, if it was sent, and the last file that was sent.
"""

import contextlib
import hashlib

from neumann.env.files import read_small_file, write_durable
from neumann.env.interfaces import Disk
from neumann.errors import NeumannError
from neumann.format import names, small_files
from neumann.format.ids import Timeline
from neumann.format.node_files import encode_note

_DIGEST_PREFIX = "sha256:"


class SentFiles:
    """Reads and writes the note. A note that is missing or unreadable lists no file."""

    def __init__(self, disk: Disk, paths: names.Paths) -> None:
        self._disk = disk
        self._paths = paths

    def read(self, destination: str) -> list[str]:
        """Return the noted file names, or [] if the note is about another destination."""
        lines = self._read_lines()
        # Earlier releases noted the destination itself.
        if lines and lines[0] in (_digest(destination), destination):
            return lines[1:]
        return []

    def add(self, name: str, destination: str, timeline: Timeline) -> None:
        """Note a sent file, and forget all earlier ones except the history file of `timeline`."""
        noted = self.read(destination)
        if name not in noted:
            kept = [earlier for earlier in noted if earlier == names.history_name(timeline)]
            self._write_lines([_digest(destination), *kept, name])

    def is_about_another(self, destination: str) -> bool:
        """Return whether there is a readable note, and it is about another destination."""
        return bool(self._read_lines()) and not self.read(destination)

    def is_unreadable(self) -> bool:
        """Return whether a note exists, but cannot be read."""
        return not self._read_lines() and self._disk.exists(self._paths.archived)

    def hide_command(self) -> None:
        """Replace a command that an earlier release has noted by its digest, as it may contain a password."""
        lines = self._read_lines()
        if lines and not lines[0].startswith(_DIGEST_PREFIX):
            self._write_lines([_digest(lines[0]), *lines[1:]])

    def _read_lines(self) -> list[str]:
        try:
            return read_small_file(self._disk, self._paths, small_files.ARCHIVED) or []
        except NeumannError, OSError:
            return []

    def _write_lines(self, lines: list[str]) -> None:
        # Archiving must continue without disk space for the note, because it frees space.
        with contextlib.suppress(NeumannError, OSError):
            write_durable(self._disk, self._paths.archived, encode_note(lines))


def _digest(destination: str) -> str:
    return _DIGEST_PREFIX + hashlib.sha256(destination.encode(errors="surrogatepass")).hexdigest()
