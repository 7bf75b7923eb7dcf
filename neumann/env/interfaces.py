"""The interfaces of env/: all the I/O that a node may do. There are a real and a simulated set.

Rules: disk calls are synchronous and raise OSError; code that must not block runs them in an `IoThread`. That
runs its functions in order, one at a time, off the event loop, and calls back on the loop. The
network is best effort: a message may be lost, duplicated, late or out of order, and a call may end without a
known outcome.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable

if TYPE_CHECKING:  # A running 0.4.0 or 0.5.0 may load this module, but no new one of format/.
    from neumann.format.helper_messages import HelperJob, RequestT, ResultT

DoneCallback = Callable[[Any, BaseException | None], None]
"""(result, None) or (None, error), called on the event loop."""


class Clock(Protocol):
    """Wall time is for people; monotonic time measures. Neither decides how entries apply (R3)."""

    def wall_ns(self) -> int:
        """Nanoseconds since 1970, UTC. May jump."""
        ...

    def monotonic_ns(self) -> int:
        """Nanoseconds; never goes back."""
        ...

    def elapsed_ns(self) -> int:
        """Nanoseconds; never goes back, and keeps running while the machine sleeps."""
        ...


class Entropy(Protocol):
    """Randomness: ids and jitter."""

    def token(self, length: int) -> bytes:
        """That many unpredictable bytes."""
        ...

    def randrange(self, stop: int) -> int:
        """A number in [0, stop)."""
        ...


KINDS = {"-": "file", "d": "directory", "l": "link", "p": "FIFO", "s": "socket", "b": "device", "c": "device"}
"""What a path may be, by the first letter of its line in `ls -l`."""


class FileStat(NamedTuple):
    """What is at a path. `links` is the number of its names; `kind` is one of KINDS."""

    size_bytes: int
    links: int
    modified_ns: int
    kind: str
    inode: int

    @property
    def is_directory(self) -> bool:
        """True for a directory."""
        return self.kind == "directory"


class ReadableFile(Protocol):
    """An open file, read at offsets."""

    def pread(self, length: int, offset: int) -> bytes:
        """Up to `length` bytes; fewer only at the end."""
        ...

    def size(self) -> int:
        """The size in bytes."""
        ...

    def close(self) -> None:
        """Close the file. What was not synced may be lost."""
        ...


@runtime_checkable
class CachedFile(Protocol):
    """An open file of which the operating system keeps parts in its page cache."""

    def pread_cached(self, length: int, offset: int) -> bytes | None:
        """Exactly these bytes, or None if only `pread` can tell. It never waits for the disk."""
        ...


class WritableFile(ReadableFile, Protocol):
    """An open file that can be written too."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data`, or raise OSError."""
        ...

    def sync(self) -> None:
        """fdatasync: after it returns, what was written survives a power loss. A failure is final (R9)."""
        ...


class File(WritableFile, CachedFile, Protocol):
    """An open file on this machine's disk."""

    def truncate(self, size: int) -> None:
        """Cut, or extend with zeros."""
        ...

    def allocate(self, size: int) -> None:
        """Reserve disk space up to `size`, as zeros; OSError ENOSPC if there is none."""
        ...


class Openable(Protocol):
    """Files that can be opened by path."""

    def open(self, path: str) -> ReadableFile:
        """Open for reading; Corrupt if it is not a file."""
        ...


class Files(Openable, Protocol):
    """Readable files by path: on a disk, on another host (`host:path`), or in a bucket (`s3://...`).

    A missing file raises FileNotFoundError, and nothing else does. Any other error is a failure, so the two
    can't be confused. Opening something that is not a file, such as a directory, or a FIFO without a writer,
    raises Corrupt and does not wait.
    """

    def exists(self, path: str) -> bool:
        """Whether anything has that name; a dangling link counts. A failed lookup raises its error."""
        ...

    def stat(self, path: str) -> FileStat:
        """What is at that path; FileNotFoundError if nothing is."""
        ...

    def list(self, path: str) -> list[str]:
        """The names in a directory, sorted; none if the directory is missing."""
        ...

    def read_link(self, path: str) -> str:
        """The content of a symbolic link."""
        ...


class WritableFiles(Files, Protocol):
    """Files that can be written too. A rename, link, unlink or create is durable after sync_dir."""

    def open(self, path: str, *, write: bool = False, create: bool = False) -> WritableFile:
        """Open a file; `create` makes it, and fails if it exists. Corrupt if it is not a file."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Rename atomically; replaces a file that has the target's name."""
        ...

    def link(self, source: str, target: str) -> None:
        """Give a file a second name; FileExistsError if that is taken."""
        ...

    def unlink(self, path: str) -> None:
        """Remove a file's name."""
        ...

    def make_dirs(self, path: str) -> None:
        """Make the directory and its parents, each new name durably."""
        ...

    def remove_tree(self, path: str) -> None:
        """Remove a directory and everything in it; does nothing if it is missing."""
        ...

    def sync_dir(self, path: str) -> None:
        """fsync of a directory: the names in it survive a power loss."""
        ...


class Disk(WritableFiles, Protocol):
    """This machine's files, by absolute path."""

    def make_dir(self, path: str) -> None:
        """Make one directory; its name is durable after sync_dir of the parent."""
        ...

    def open(self, path: str, *, write: bool = False, create: bool = False) -> File:
        """Open a file; `create` makes it, and fails if it exists. Corrupt if it is not a file."""
        ...

    def symlink(self, content: str, path: str) -> None:
        """Make a symbolic link with this content."""
        ...

    def modified_ns(self, path: str) -> int:
        """The modification time. Unlike `stat`, this does not follow a symbolic link."""
        ...

    def touch(self, path: str) -> None:
        """Set the modification time to now, without following a symbolic link. A crash may undo that."""
        ...

    def sync_all(self, files: Sequence[str], directories: Sequence[str]) -> None:
        """Sync files, which may be thousands, and directories, in any order. Skip those that are gone, or
        that this user may not read."""
        ...

    def free_bytes(self, path: str) -> int:
        """Free space on that file system for an ordinary user."""
        ...

    def lock(self, path: str) -> Lock:
        """Lock that file and its directory exclusively; InUse if either is locked already."""
        ...


class Lock(Protocol):
    """The lock of a directory. It holds even if its file is deleted."""

    def release(self) -> None:
        """Unlock the directory and its file."""
        ...

    def renew(self) -> None:
        """Create and lock the file again if it was deleted; InUse if an earlier release was faster."""
        ...


class IoThread(Protocol):
    """One worker that runs functions in order, off the event loop."""

    def submit(self, work: Callable[[], Any], done: DoneCallback) -> None:
        """Run `work`, then call `done` on the loop."""
        ...

    @property
    def can_run_inline(self) -> bool:
        """Whether no work is queued, and short work has lately been fast enough to block the loop for."""
        ...

    def run_inline(self, work: Callable[..., Any], *arguments: object) -> Any:
        """Run short work in the caller's thread. Only while `can_run_inline`."""
        ...

    def submit_short(self, work: Callable[[], Any], done: DoneCallback) -> None:
        """Like `submit`, for work that may cost less than two switches of threads. It may run inline."""
        ...

    def run(self, work: Callable[[], Any]) -> Awaitable[Any]:
        """The same, for callers that can await."""
        ...

    def close(self) -> None:
        """Finish the submitted work, then end."""
        ...


class Jobs(Protocol):
    """Heavy pure work on files (flush, merge), in a helper process."""

    async def run(
        self, job: HelperJob[RequestT, ResultT], params: RequestT, *, is_idle: bool = False
    ) -> ResultT:
        """Run the job with this name in env/worker.py. MessagePack must be able to hold both mappings. With
        `is_idle` its process ends with it, or with the last step of a backup, which frees the memory. If the
        process dies, or runs out of memory or descriptors, this raises StorageFailed with a true
        `detail["transient"]`."""
        ...

    async def close(self) -> None:
        """End the helper processes."""
        ...


class CommandEnd(NamedTuple):
    """How a shell command ended. `reason`: "ok", "exit", "signal", "timeout", "not_found", "exec"."""

    reason: str
    status: int
    stderr_tail: str


class PeerHandler(Protocol):
    """What the network calls on a node. `name` is in the certificate of the other end; "" without TLS."""

    def on_message(self, payload: bytes, reply: Callable[[bytes], None], name: str = "") -> None:
        """A peer's request; `reply` responds on the same connection."""
        ...

    def on_reply(self, address: str, payload: bytes, name: str = "") -> None:
        """A response, on the connection that this node opened to `address`."""
        ...


WRONG_PEER_PAUSE_S = 2.0
"""Longer than the interval of the probes, which find out when the right node is back at an address."""
MUTE_PEER_S = 10.0
"""When a call times out, a connection of this age on which nothing has ever arrived is dropped as that of a
wrong peer. A stale name may have led to a process that accepts connections and does not respond."""


class Locality(Enum):
    """Where an address leads from this machine."""

    LOOPBACK = auto()
    THIS_MACHINE = auto()
    OTHER_MACHINE = auto()
    UNKNOWN = auto()
    """For example, its name does not resolve."""


class Net(Protocol):
    """Messages between peers."""

    def send(self, address: str, payload: bytes) -> None:
        """Send to the node that listens at `host:port`. Best effort; never blocks."""
        ...

    async def call(self, address: str, method: str, params: list[object], timeout_s: float) -> Any:
        """Send a request and await its response; Unavailable or OutcomeUnknown if none comes in time."""
        ...

    async def call_separately(self, address: str, method: str, params: list[object], timeout_s: float) -> Any:
        """As `call`, but on a new connection that carries nothing else. `timeout_s` starts once it is open.

        A peer that refuses this node closes the shared connection at each Raft message."""
        ...

    def connection(self, address: str) -> object | None:
        """An object that identifies the open connection to this address, if there is one."""
        ...

    def drop_wrong_peer(self, address: str) -> None:
        """Close the connection, because the wrong node responds on it. The next one resolves the name again.

        For WRONG_PEER_PAUSE_S only `call` opens one. A node replies where it last heard the sender, so
        messages that reach it under a second name would divert its replies."""
        ...

    async def locate(self, address: str) -> Locality:
        """Where `host:port` leads. It resolves the name, but sends nothing to the address."""
        ...

    def bind(self, handler: PeerHandler) -> None:
        """Set the handler for responses."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


@dataclass(slots=True)
class Env:
    """The OS interfaces of one node. `io_thread(name)` creates an I/O thread."""

    clock: Clock
    entropy: Entropy
    disk: Disk
    net: Net
    jobs: Jobs
    io_thread: Callable[[str], IoThread]
    run_command: Callable[[str, str, float], Awaitable[CommandEnd]]
    """(shell command, working directory, time limit in seconds); a time-out kills the process group."""
    backends: Files
    """Files by any name: on this disk, on another host, in a bucket (backends/router.py)."""
