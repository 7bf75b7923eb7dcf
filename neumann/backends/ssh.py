"""A directory on another host as a backend, `host:path`, over ssh.

Each connection runs a POSIX shell on the other host, which needs sh, cat, head, tail, ls, ln, mkdir, mv, rm
and sync, and no program of ours. A shell can link without replacing and can sync, which rsync cannot report.
An old `sync` syncs the whole host, and on some systems does not wait; then a warning says so. A short write
is part of a command.

Reads, and large writes of new objects, use the host's sftp-server (sftp.py), so that they start no process
there. Without one, reads use `head` and `tail`. Any other large write is the input of an ssh of its own.

`ssh` is the user's own, with the user's ~/.ssh/config; NEUMANN_SSH names another command. It never asks for a
password. If the connection is lost, a read is retried. A write raises Unavailable, with an unknown outcome.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import posixpath
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from typing import IO, TypeVar

from neumann.backends.activity import note_received
from neumann.backends.base import Backend, Entry, taken
from neumann.backends.directory import DirectoryBackend, as_entry
from neumann.backends.per_process import PerProcess
from neumann.backends.remote import RemoteFile
from neumann.backends.sftp import SERVERS, Sftp
from neumann.env.files import no_file
from neumann.env.interfaces import KINDS, FileStat, ReadableFile
from neumann.errors import Corrupt, NeumannError, Unavailable
from neumann.format.names import PART, TEMPORARY

COMMAND_VARIABLE = "NEUMANN_SSH"
_OPTIONS = (
    *("-o", "BatchMode=yes"),
    *("-o", "ConnectTimeout=10"),
    *("-o", "ServerAliveInterval=10"),
    *("-o", "ServerAliveCountMax=3"),
    *("-o", "ControlMaster=no"),  # a shared connection of the user is not ours to become or to end
    *("-o", "ControlPath=none"),
    # Settings for interactive logins, as scp overrides them. An older ssh does not know all of these.
    *("-o", "IgnoreUnknown=*"),
    *("-o", "RequestTTY=no", "-o", "RemoteCommand=none", "-o", "PermitLocalCommand=no"),
    *("-o", "ClearAllForwardings=yes", "-o", "ForwardAgent=no", "-o", "ForwardX11=no"),
    *("-o", "SessionType=default", "-o", "StdinNull=no", "-o", "ForkAfterAuthentication=no"),
)
_SHELL = 'exec env -i PATH="$PATH" LC_ALL=C sh'
"""Starts the remote shell without the account's variables, because some change what `ls` prints."""

_FILE_SYNCS = {"file": "sync", "uutils": "sync -d"}
"""The commands that sync one file. Without -d, uutils ignores the name and syncs every disk of the host."""
_SYNC_KINDS = (
    "case $(sync --help 2>&1 </dev/null) in "
    "(*FILE*GNU*) echo file;; "
    # Neither its help nor an early version's --version names uutils. Its -d does nothing except on Linux.
    '(*FILE*--data*) if [ "$(uname -s)" = Linux ]; then echo uutils; else uname -s; fi;; '
    "(*FILE*) echo file;; "
    "(*) uname -s;; esac"
)
"""A script that prints a key of _FILE_SYNCS if `sync` can sync one file, or else the system's name."""
_UNKNOWN_FILE = re.compile(r"^ *\S+ +.\?{9}[ ?]*(?P<name>.*)", re.MULTILINE)
"""The line of uutils' `ls -lni` for a file that was just deleted or is unreadable. It still exits with 0."""

_PAUSES_S = (0.5, 2.0)
_LISTING_TRIES = 8
_HANDSHAKES_MAX = 4
"""By default, sshd begins to drop new connections when 10 are not yet authenticated."""
_CHUNK_BYTES = 1024 * 1024
_STDERR_BYTES_MAX = 1000
_PRINTED_BYTES_MAX = 16 * 1024
"""The largest write that is sent inside a command. At four characters a byte, it fits on every system."""
_PRINTF_ESCAPES = tuple("%%" if byte == ord("%") else f"\\{byte:03o}" for byte in range(256))
"""The escape for each byte value, in a form that the printf of every shell accepts."""
_HAS_MOVED, _NOT_RUN, _SSH_FAILED = 99, 126, 255
"""Exit statuses: that of our append, the lowest for a program that did not start or was killed, and ssh's."""
# The errno for each text that a command may print when it fails.
_ERRORS = {
    text: number
    for number in (
        *(errno.ENOENT, errno.EEXIST, errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.EISDIR),
        *(errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.ENOTEMPTY, errno.ENOTSUP, errno.ENOSYS),
    )
    for text in (os.strerror(number), os.strerror(number).lower())
} | {
    "cannot overwrite existing file": errno.EEXIST,
    "Already exists": errno.EEXIST,
    "No such file": errno.ENOENT,
}

_log = logging.getLogger("neumann.ssh")
T = TypeVar("T")


def connect(root: str) -> Backend:
    """Return the backend of `host:`."""
    return SshBackend(root)


class SshBackend(DirectoryBackend):
    """A `DirectoryBackend` on `SshFiles`, whose reads are adapted to need fewer round trips."""

    capabilities = DirectoryBackend.capabilities._replace(parallel_reads=16)

    def __init__(self, location: str) -> None:
        self._ssh_files = SshFiles(location.partition(":")[0])
        super().__init__(self._ssh_files, location)

    def close(self) -> None:
        self._ssh_files.close()

    def list(self, key: str = "", *, after: str = "", limit: int | None = None) -> dict[str, Entry]:
        stats = self._ssh_files.listing(self.path(key))
        self._note_leftovers(self.path(key), stats)
        return {
            name: as_entry(stats[name]) for name in sorted(name for name in stats if name > after)[:limit]
        }

    def read_range(self, key: str, offset: int, length: int) -> bytes:
        return self._ssh_files.read_range(self.path(key), offset, length)

    def open(self, key: str, entry: Entry | None = None) -> ReadableFile:
        """Open a file with read-ahead, as for an object store, rather than as a local file."""
        return Backend.open(self, key, entry)

    def may_be_writable(self) -> bool:
        return self._ssh_files.is_writable(self.location)


class _Lost(Exception):
    """The connection ended. The text is what ssh printed."""


class _Shell:
    """One ssh process with a remote shell, which runs one command after the other.

    If `start_sftp` has set `sftp`, the shell is gone, and only that session can be used.
    """

    def __init__(self, command: Sequence[str], host: str) -> None:
        self.sftp: Sftp | None = None
        self._token = os.urandom(16).hex().encode()
        self._stderr: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 - `close` ends it
        try:
            self._process = _start(
                [*command, *_OPTIONS, "--", host, _SHELL], stdout=subprocess.PIPE, stderr=self._stderr
            )
        except NeumannError:
            self._stderr.close()
            raise

    def run(self, script: str) -> tuple[bytes, str, int]:
        """Run a script, and return its output, the end of its standard error, and its exit status.

        Raises _Lost if the connection ends before that.
        """
        process, token = self._process, self._token.decode()
        assert process.stdin is not None and process.stdout is not None

        # All three results share one stream, in which a random token separates them: "OUTPUT\nTOKEN STDERR
        # TOKEN=STATUS\n". The output passes through descriptor 3, while `e` collects the rest, which is then
        # printed as one line, the trailer.
        line = (
            f'{{ e=$({{ {{ {script} ; }} 2>&1 >&3 3>&- </dev/null; echo " {token}=$?"; }} '
            f"| tail -c {_STDERR_BYTES_MAX}); }} 3>&1; "
            f"printf '\\n{token} '; printf '%s' \"$e\" | tr '\\n' ' '; echo\n"
        )
        try:
            process.stdin.write(line.encode())
            process.stdin.flush()
        except OSError as error:
            raise _Lost(self._last_error()) from error

        output, trailer = self._read_response(process.stdout.fileno())
        message, _, status = trailer.partition(f"{token}=")  # a shell that is killed prints no status
        return output, message.strip(), int(status) if status.isdigit() else _NOT_RUN

    def log_in(self) -> None:
        """Wait until the shell responds, and skip what the login prints."""
        try:
            self.run(":")
        except _Lost as lost:
            # A lower exit status than ssh's own is that of the remote side, so the login itself worked.
            if self._process.poll() not in range(_SSH_FAILED):
                raise
            raise _Lost(
                f"it runs no shell for this account; sftp-only hosts are not supported ({lost})"
            ) from None

    def start_sftp(self) -> None:
        """Replace the shell by the host's sftp-server, if it has one."""
        script = f'for p in {" ".join(SERVERS)}; do if [ -x "$p" ]; then echo "$p"; break; fi; done'
        if not (server := self.run(script)[0].strip()):
            return

        requests, responses = self._process.stdin, self._process.stdout
        assert requests is not None and responses is not None
        try:
            requests.write(b"echo; exec " + server + b"\n")
            requests.flush()
            responses.read(1)  # the shell has read its last command, and will not consume a request
            self.sftp = Sftp(requests, responses)
        except (EOFError, BrokenPipeError) as error:
            raise _Lost(self._last_error()) from error

    def _read_response(self, fd: int) -> tuple[bytes, str]:
        """Read up to the trailer that `run` describes. Return the output and the trailer's text."""
        mark = b"\n" + self._token + b" "
        data = bytearray()
        while True:
            chunk = os.read(fd, _CHUNK_BYTES)
            if not chunk:
                raise _Lost(self._last_error())
            data += chunk
            note_received()

            if data.endswith(b"\n"):
                at = data.rfind(mark, -len(mark) - 2 * _STDERR_BYTES_MAX)
                if at >= 0:
                    trailer = bytes(data[at + len(mark) :]).decode(errors="replace").strip()
                    del data[at:]
                    return bytes(data), trailer

    def _last_error(self) -> str:
        """Return the last line of ssh's own standard error, after giving it a moment to exit."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout=1)
        self._stderr.seek(0)
        lines = self._stderr.read().decode(errors="replace").strip().splitlines()
        return lines[-1] if lines else "the connection was lost"

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        for stream in (self._process.stdin, self._process.stdout, self._stderr):
            if stream is not None:
                with contextlib.suppress(OSError):
                    stream.close()


_Pool = PerProcess[list[_Shell]]
"""The idle connections of one kind."""


class SshFiles:
    """The `WritableFiles` of one host, through shell commands and SFTP. Every path begins with `host:`."""

    def __init__(self, host: str) -> None:
        assert not host.startswith("-")
        self._host = host
        self._command = shlex.split(os.environ.get(COMMAND_VARIABLE, "")) or ["ssh"]
        self._shells: _Pool = PerProcess(list)
        self._readers: _Pool = PerProcess(list)
        self._handshakes = PerProcess(lambda: threading.Semaphore(_HANDSHAKES_MAX))
        # What _SYNC_KINDS has printed on this host, or "" before the first sync.
        self._sync_kind = ""

    def close(self) -> None:
        """End the idle connections."""
        for pool in (self._shells, self._readers):
            while (shell := _take(pool)) is not None:
                shell.close()

    # --- reading ---------------------------------------------------------------------------------

    def open(self, path: str, *, write: bool = False, create: bool = False) -> SshFile:
        if create:
            # With `set -C`, the redirection fails if the file exists.
            self._change(f"(set -C; : > {self._quoted(path)})", path)
            return SshFile(self, path, 0)
        stat = self.stat(path)
        if stat.kind != "file":
            raise no_file(path, stat.kind)
        return SshFile(self, path, stat.size_bytes)

    def is_writable(self, path: str) -> bool:
        return bool(self._query(f"if [ -w {self._quoted(path)} ]; then echo yes; fi", path))

    def exists(self, path: str) -> bool:
        try:
            self._stat(path, follow=False)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def stat(self, path: str) -> FileStat:
        return self._stat(path, follow=True)

    def _stat(self, path: str, *, follow: bool) -> FileStat:
        def request(shell: _Shell) -> FileStat:
            if shell.sftp is not None:
                return shell.sftp.stat(path, follow=follow)
            output = _run_checked(shell, f"ls -lndi{'L' if follow else ''} -- {self._quoted(path)}", path)
            return _parse_ls_line(output.decode(errors="surrogateescape"), path)[1]

        return self._using(self._readers, request, _PAUSES_S)

    def listing(self, path: str) -> dict[str, FileStat]:
        """Return the files in a directory from one `ls`, which is repeated if a deletion disturbs it."""
        for _ in range(_LISTING_TRIES):
            try:
                output = self._query(f"ls -lnA -i -- {self._quoted(path + '/')}", path)
            except FileNotFoundError:  # of the directory, or of a file that was deleted meanwhile
                if not self.exists(path):
                    return {}
                problem, remedy = "files were deleted meanwhile", "try again when less is written there"
                continue

            text = output.decode(errors="surrogateescape")
            if unknown := _UNKNOWN_FILE.search(text):  # skipping the line could hide a file that exists
                problem = f"{unknown['name']!r} is unreadable, or was deleted meanwhile"
                remedy = "run `stat` on that file on its host, and try again"
                continue
            return dict(
                _parse_ls_line(line, path) for line in text.splitlines() if not line.startswith("total ")
            )
        raise Unavailable(
            f"{path} could not be listed in {_LISTING_TRIES} attempts: {problem}", remedy=remedy
        )

    def list(self, path: str) -> list[str]:
        return sorted(self.listing(path))

    def read_link(self, path: str) -> str:
        if self._stat(path, follow=False).kind != "link":
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), path)
        output = self._query(f"ls -lnd -- {self._quoted(path)}", path).decode(errors="surrogateescape")
        return output.rstrip("\n").partition(" -> ")[2]

    def read_range(self, key: str, offset: int, length: int) -> bytes:
        """Read `length` bytes of the file with the path `key`, or fewer if it ends first."""

        def read(shell: _Shell) -> bytes:
            if shell.sftp is not None:
                return shell.sftp.read(key, offset, length)
            output = shell.run(f"tail -c +{offset + 1} -- {self._quoted(key)} | head -c {length}")[0]
            if len(output) < length:  # the end of the file, or a failure whose status the pipeline hides
                output += _run_checked(
                    shell, f"tail -c +{offset + len(output) + 1} -- {self._quoted(key)}", key
                )
            return output[:length]

        return self._using(self._readers, read, _PAUSES_S)

    # --- writing ---------------------------------------------------------------------------------

    def append(self, path: str, data: bytes, offset: int) -> None:
        """Write at the end of a file. Raises Unavailable if the end is not at `offset`."""
        if path.endswith(TEMPORARY) and len(data) > _PRINTED_BYTES_MAX:
            written = self._using(
                self._readers, lambda shell: shell.sftp.append(path, data, offset) if shell.sftp else 0, ()
            )
            if written == len(data):
                return
            # SFTP is missing, or has failed without telling why. So the shell gets the rest.
            data, offset = data[written:], offset + written

        is_inline = len(data) <= _PRINTED_BYTES_MAX  # printf is ten times as fast as another ssh
        script = self._append_script(path, data, offset, is_inline=is_inline)
        if is_inline:
            _, message, status = self._using(self._shells, lambda shell: shell.run(script), ())
        else:
            message, status = self._pipe(script, data)

        if status == _HAS_MOVED:
            raise Unavailable(f"{path} does not end at byte {offset} any more", remedy="try again")
        if status:
            raise _os_error(message, status, path)

    def _append_script(self, path: str, data: bytes, offset: int, *, is_inline: bool) -> str:
        """Build a script that appends if the file ends at `offset`, and otherwise exits with _HAS_MOVED.

        With `is_inline`, the script contains the data. Otherwise it reads the data from its input.
        """
        name = self._quoted(path)
        is_growing = bool(offset or path.endswith(PART))
        source = f"printf '{''.join(map(_PRINTF_ESCAPES.__getitem__, data))}'" if is_inline else "cat"
        if is_inline and not is_growing:
            source += " | cat"  # printf has no clear message for a full disk

        measure = f"n=$(wc -c < {name})"
        write = f"{source} >> {name}"
        if is_growing:  # Check the new size. Other files are read back instead.
            write += f" && {measure} && [ $n -eq {offset + len(data)} ]"
        return f"{measure} && if [ $n -eq {offset} ]; then {write}; else (exit {_HAS_MOVED}); fi"

    def _pipe(self, script: str, data: bytes) -> tuple[str, int]:
        """Run a script with this input in a new ssh process. Return its standard error and exit status."""
        process = _start(
            [*self._command, *_OPTIONS, "--", self._host, f"{_SHELL} -c {shlex.quote(script)}"],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )
        with process:
            try:
                _, stderr = process.communicate(data)
            except BaseException:
                process.kill()
                raise

        text = stderr.decode(errors="replace").strip()
        if process.returncode == _SSH_FAILED:
            raise self._unreachable(text)
        return text, process.returncode

    def sync(self, path: str) -> None:
        """Make a file or directory durable, as far as the host's `sync` can."""
        if not self._sync_kind:
            self._sync_kind = self._query(_SYNC_KINDS, path).decode().strip()
            if self._sync_kind not in (*_FILE_SYNCS, "Linux"):
                _log.warning(
                    "%s can't say when a file is on its disk: a power loss there may lose the newest files",
                    self._host,
                )

        command = _FILE_SYNCS.get(self._sync_kind)
        self._change(f"{command} -- {self._quoted(path)}" if command else "sync", path)

    def sync_dir(self, path: str) -> None:
        self.sync(path)

    def rename(self, source: str, target: str) -> None:
        self._change(f"mv -f -- {self._quoted(source)} {self._quoted(target)}", target)

    def link(self, source: str, target: str) -> None:
        script = f"ln -- {self._quoted(source)} {self._quoted(target)}"
        _, message, status = self._using(self._shells, lambda shell: shell.run(script), ())
        if not message and not status:
            return

        error = _os_error(message, status, target)
        # Each `ln` has its own words for a name that is taken.
        is_unknown_refusal = bool(message) and 0 < status < _NOT_RUN and error.errno == errno.EIO
        if is_unknown_refusal and self.exists(target):
            raise taken(target) from error
        raise error

    def unlink(self, path: str) -> None:
        self._change(f"rm -- {self._quoted(path)}", path)

    def make_dirs(self, path: str) -> None:
        """Create a directory and its missing ancestors, and sync the parent of each."""
        if self.exists(path):
            return

        # `dirname` gives "" for `host:name`, which is in the home directory, and `host:` for `host:/name`.
        above, host = posixpath.dirname(path), f"{self._host}:"
        parent = {"": f"{host}.", host: f"{host}/"}.get(above, above)
        self.make_dirs(parent)
        self._change(f"mkdir -p -- {self._quoted(path)}", path)
        self.sync_dir(parent)

    def remove_tree(self, path: str) -> None:
        self._change(f"rm -rf -- {self._quoted(path)}", path)

    # --- the connection --------------------------------------------------------------------------

    def _quoted(self, path: str) -> str:
        """Return the path without `host:`, quoted for the remote shell."""
        host, _, name = path.partition(":")
        assert host == self._host, f"{path} is not on {self._host}"
        return shlex.quote(name or ".")

    def _query(self, script: str, path: str) -> bytes:
        """Return the output of a command that only reads. It is retried if the connection was lost."""
        return self._using(self._shells, lambda shell: _run_checked(shell, script, path), _PAUSES_S)

    def _change(self, script: str, path: str) -> bytes:
        """Return the output of a command that changes something. It is not retried."""
        return self._using(self._shells, lambda shell: _run_checked(shell, script, path), ())

    def _using(self, pool: _Pool, work: Callable[[_Shell], T], pauses_s: Sequence[float]) -> T:
        """Run `work` on a connection. If that is lost, try again after each of the pauses."""
        for pause_s in (*pauses_s, None):
            try:
                return self._attempt(pool, work)
            except (_Lost, EOFError) as lost:
                self.close()  # the idle connections are probably lost too
                if pause_s is None:
                    raise self._unreachable(str(lost)) from None
                time.sleep(pause_s)
        raise AssertionError("unreachable")

    def _attempt(self, pool: _Pool, work: Callable[[_Shell], T]) -> T:
        """Run `work` on an idle connection or a new one, and keep the connection if it is still usable."""
        shell = _take(pool)
        try:
            if shell is None:
                with self._handshakes.get():
                    # Another thread may have returned a connection while this one waited.
                    if (shell := _take(pool)) is None:
                        shell = _Shell(self._command, self._host)
                        shell.log_in()
                        if pool is self._readers:
                            shell.start_sftp()
            result = work(shell)
        except (OSError, Corrupt):  # The response was complete, so the connection can be reused.
            if shell is not None:
                pool.get().append(shell)
            raise
        except BaseException:
            if shell is not None:
                shell.close()
            raise
        pool.get().append(shell)
        return result

    def _unreachable(self, stderr: str) -> Unavailable:
        return Unavailable(
            f"{self._host} could not be asked over ssh: {stderr or 'the connection was lost'}",
            remedy=f"does `ssh {self._host} true` work without a password, as this user?",
        )


class SshFile(RemoteFile):
    """An open file on another host. It can be written only at its end."""

    _storage: SshFiles

    def pwrite(self, data: bytes, offset: int) -> None:
        self._storage.append(self._key, data, offset)
        self._size = offset + len(data)

    def sync(self) -> None:
        self._storage.sync(self._key)


def _take(pool: _Pool) -> _Shell | None:
    try:
        return pool.get().pop()
    except IndexError:
        return None


def _run_checked(shell: _Shell, script: str, path: str) -> bytes:
    """Return the output of a script. Raises an OSError for `path` if it fails or prints an error."""
    output, message, status = shell.run(script)
    if message or status:
        raise _os_error(message, status, path)
    return output


def _start(arguments: list[str], **streams: int | IO[bytes]) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(arguments, stdin=subprocess.PIPE, env=_environment(), **streams)  # type: ignore[call-overload,no-any-return]
    except FileNotFoundError as error:
        raise NeumannError(f"{arguments[0]} is not installed", remedy="install openssh-client") from error


def _environment() -> dict[str, str] | None:
    """Undo PyInstaller's change to the library path. The system's ssh may not run with a bundle's OpenSSL."""
    if not hasattr(sys, "_MEIPASS"):
        return None
    return {**os.environ, "LD_LIBRARY_PATH": os.environ.get("LD_LIBRARY_PATH_ORIG", "")}


def _parse_ls_line(line: str, path: str) -> tuple[str, FileStat]:
    """Parse a line of `ls -lni` into the file's name and status.

    The columns are inode, mode, links, user, group, size, three for the date, and the name. `links` is 0 for
    a symbolic link, about whose target the line says nothing else.
    """
    try:
        inode, rest = line.rstrip("\n").split(maxsplit=1)
        kind = KINDS[rest[:1]]
        is_device = kind == "device"  # a device has two numbers in place of a size
        _, links, _, _, size, _, _, *_, name = rest.split(maxsplit=9 if is_device else 8)
        stat = FileStat(
            0 if is_device else int(size), 0 if kind == "link" else int(links), 0, kind, int(inode)
        )
    except (KeyError, ValueError):
        raise OSError(errno.EIO, f"unexpected output of ls: {line!r:.80}", path) from None
    return name.partition(" -> ")[0] if kind == "link" else name, stat


def _os_error(message: str, status: int, path: str) -> OSError:
    """Build the OSError for a failed command from the text of its message. An unknown text gives EIO."""
    number = next((number for text, number in _ERRORS.items() if text in message), 0)
    # If the program did not run, "No such file" is about the program, not about `path`.
    if number and status < _NOT_RUN:
        return OSError(number, os.strerror(number), path)

    silent = f"a command on that host failed with exit status {status} and no message; its disk may be full"
    return OSError(errno.EIO, message or silent, path)
