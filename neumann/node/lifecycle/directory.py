"""Notices that the data directory was deleted, emptied, renamed or replaced under its node.

The log is written through an open file, which keeps working without a name. Such writes would be
acknowledged, and no later start would find them. Everything else goes by path, and would reach the files of
whatever is there now.

`DataDirectory` therefore checks by their inodes that the directory, `store/`, `raft/wal/` and the open
segment are still the ones that the node opened. Otherwise the directory is *lost*, and the node fails.
`DirectoryWatch` runs that check twice a second, or once a second on an idle node. `_GuardedDisk` checks the
directories before any name in them changes. A lookup that fails with an I/O error is not a deletion.
"""

import asyncio
import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from neumann.env import Clock, Disk, IoThread
from neumann.env.files import FREE_SPACE, is_full
from neumann.env.interfaces import Lock
from neumann.env.loggers import get_logger
from neumann.env.owner import ownership_remedy
from neumann.errors import DiskFull, InUse, RefusedByState, StorageFailed, directory_lost
from neumann.format import names
from neumann.format.names import Paths
from neumann.node.replica.replica import Replica
from neumann.storage.wal import Log, Synced

log = get_logger(__name__)

_CHECK_S = 0.5
_OVERDUE_NS = 1_500_000_000

# The methods of `Disk` that create, rename or delete a name.
_CHANGING_METHODS = frozenset({"link", "make_dir", "make_dirs", "remove_tree", "rename", "symlink", "unlink"})


class DataDirectory:
    """Locks a node's data directory, and checks that it is still in place.

    The checks run on whichever thread changes a file, so `_inodes` is replaced, and never changed in place.

    Attributes:
        disk: The disk for the node to use. It refuses to change anything in a lost directory.
        error: Why the directory is lost. That is final, even if the directory comes back.
    """

    def __init__(self, disk: Disk, paths: Paths) -> None:
        self.disk = cast(Disk, _GuardedDisk(disk, f"{paths.root}/", self._guard))
        self.error: StorageFailed | None = None
        self._disk = disk
        self._paths = paths
        self._lock: Lock | None = None
        self._inodes: dict[str, int] = {}  # the expected inode of each watched directory, by path
        self._segments: dict[str, int] = {}  # the same for the open segment
        self._has_warned = False

    def lock(self) -> None:
        """Create the directory if needed, and lock it. The lock keeps its inode from being used again."""
        root = self._paths.root
        self._disk.make_dirs(root)
        self._lock = self._disk.lock(self._paths.lock)
        self._inodes = {root: self._disk.stat(root).inode}

    def unlock(self) -> None:
        """Release the lock, if it is held."""
        lock, self._lock = self._lock, None
        self._inodes = {}
        if lock is not None:
            lock.release()

    def watch_state(self, wal: Log) -> None:
        """Start to watch the directories and the open segment of a replica that was just opened."""
        paths = self._paths
        self._inodes = self._inodes | {path: self._disk.stat(path).inode for path in (paths.wal, paths.store)}
        self._check_segment(wal)

    def forget_state(self) -> None:
        """Stop watching the files of a closed replica, because an install or a rejoin may move them."""
        root = self._paths.root
        self._inodes = {path: inode for path, inode in self._inodes.items() if path == root}
        self._segments = {}

    def check(self, wal: Log | None) -> None:
        """Set `error` if the directory or the open segment is lost.

        The log must not be written concurrently, because a truncation deletes segments.
        """
        self._check_directories()
        if wal is not None:
            self._check_segment(wal)

    def check_and_renew_lock(self, wal: Log | None) -> None:
        """Run `check`, and create the lock file again if it was deleted.

        Never run two calls at once: one would find the other's new lock file taken.
        """
        self.check(wal)
        if self._lock is not None and self.error is None:
            try:
                self._lock.renew()
            except InUse as error:
                self.error = directory_lost(self._paths.root, f"its lock file was deleted: {error.message}")
            except OSError as error:
                self._warn_once(error)

    def _guard(self, path: str) -> None:
        """Raise StorageFailed if the directory is lost. `disk` calls this before it changes `path`."""
        self._segments.pop(path, None)  # after a truncation, the node itself may create a segment again
        self._check_directories()
        if self.error is not None:
            raise self.error.with_traceback(None)

    def _check_directories(self) -> None:
        for path, inode in self._inodes.items():
            self._check_inode(path, inode)

    def _check_segment(self, wal: Log) -> None:
        first_index = wal.synced.segment_first
        if not wal.has_dropped(first_index):
            path = f"{self._paths.wal}/{names.segment_name(wal.timeline, first_index)}"
            if (inode := self._check_inode(path, self._segments.get(path))) is not None:
                self._segments = {path: inode}

    def _check_inode(self, path: str, expected: int | None) -> int | None:
        """Return the inode of `path`, and set `error` if it is missing or has another inode than `expected`.

        Returns None if the path is missing, the lookup has failed, or the directory was already lost.
        """
        if self.error is not None:
            return None

        try:
            inode = self._disk.stat(path).inode
        except FileNotFoundError, NotADirectoryError:
            self.error = directory_lost(self._paths.root, f"{path} was deleted or moved")
            return None
        except OSError as error:
            self._warn_once(error)
            return None

        if expected not in (None, inode):
            self.error = directory_lost(self._paths.root, f"{path} was replaced")
        return inode

    def _warn_once(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("can't check that %s is still in place: %s", self._paths.root, error)


class DirectoryWatch:
    """Schedules the checks from the node's event loop, and calls `fail` when the directory is lost.

    `replica` returns the replica that is open at that time, if any.
    """

    def __init__(
        self,
        directory: DataDirectory,
        clock: Clock,
        io_thread: IoThread,
        replica: Callable[[], Replica | None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._directory = directory
        self._clock = clock
        self._io_thread = io_thread
        self._replica = replica
        self._fail = fail
        self._checked_ns = 0

    async def run(self) -> None:
        """Check until the directory is lost. An idle node has no write at stake, and checks half as often."""
        while self._directory.error is None:
            synced = self._synced()
            await asyncio.sleep(_CHECK_S)
            if synced == self._synced():
                await asyncio.sleep(_CHECK_S)
            await self.check()

    def check_if_overdue(self) -> None:
        """Check on the calling thread, if the periodic check is late.

        Call this before a write in an in-process store, whose application may have blocked the event loop. It
        is safe off the log's thread, because without other members the log is never truncated.
        """
        now_ns = self._clock.monotonic_ns()
        if now_ns - self._checked_ns > _OVERDUE_NS:
            replica = self._replica()
            self._directory.check(None if replica is None else replica.wal)
            self._finish_check(now_ns)

    async def check_at_stop(self) -> None:
        """Check a last time, and raise StorageFailed if the directory is lost.

        A stop must not look clean if the last writes went into deleted files, and during a handover nothing
        waits for the node's failure any more.
        """
        await self.check()
        if self._directory.error is not None:
            raise self._directory.error

    def _synced(self) -> Synced | None:
        replica = self._replica()
        return None if replica is None else replica.wal.synced

    async def check(self) -> None:
        """Check now. While a replica is open, that runs on its log's thread, so that no write interferes."""
        replica = self._replica()
        started_ns = self._clock.monotonic_ns()
        io_thread = self._io_thread if replica is None else replica.io_threads.wal
        wal = None if replica is None else replica.wal
        if replica is not None and replica.archiving.expects_cleanup:  # A new lock file would make that fail.
            await io_thread.run(partial(self._directory.check, wal))
        else:
            await io_thread.run(partial(self._directory.check_and_renew_lock, wal))
        self._finish_check(started_ns)

    def _finish_check(self, started_ns: int) -> None:
        """Record the time of a check, and fail the replica and the node if the directory is lost."""
        self._checked_ns = started_ns
        if (error := self._directory.error) is not None:
            if (replica := self._replica()) is not None:
                replica.fail(error)
            self._fail(error)


@contextmanager
def explaining_errors(paths: Paths) -> Iterator[None]:
    """Turn the errors of a directory that can't be used into refusals with a remedy."""
    try:
        yield
    except PermissionError as error:
        raise RefusedByState(
            f"{paths.root} can't be written: {error}",
            remedy=ownership_remedy(paths.root),
        ) from error
    except (FileNotFoundError, NotADirectoryError) as error:
        if error.filename not in (paths.root, paths.lock):
            raise
        what = f"{paths.root} is not a directory: it is below a file, or is one, or links to nothing"
        raise RefusedByState(what, remedy="name a directory as data_dir") from error
    except OSError as error:
        if error.errno == errno.EROFS:
            raise RefusedByState(
                f"{paths.root} is on a read-only file system",
                remedy="mount it writable, or name another directory",
            ) from error
        if not is_full(error):
            raise
        raise DiskFull(f"{paths.root}: not enough disk space: {error}", remedy=FREE_SPACE) from error


class _GuardedDisk:
    """A proxy that calls `guard` before it changes a name below `prefix`. Open files are not affected."""

    def __init__(self, disk: Disk, prefix: str, guard: Callable[[str], None]) -> None:
        self._disk = disk
        self._prefix = prefix
        self._guard = guard

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # some callers ask whether the disk is the real one
        return type(self._disk)

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._disk, name)
        return partial(self._change, call) if name in _CHANGING_METHODS else call

    def open(self, path: str, **mode: bool) -> Any:
        return self._change(self._disk.open, path, **mode) if mode else self._disk.open(path)

    def _change(self, call: Callable[..., Any], *paths: str, **mode: bool) -> Any:
        if paths[-1].startswith(self._prefix):  # the name that changes
            self._guard(paths[-1])
        return call(*paths, **mode)
