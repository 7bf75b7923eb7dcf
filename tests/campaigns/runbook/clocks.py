"""Steps the clocks of all nodes and commands together, as if every machine had been suspended.

Python processes add a shared offset to their clocks, and to the mtimes that they read. Other programs, such
as find and rsync, keep the real clock, so a step moves all mtimes back. Both kinds then see the same ages.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import time
from datetime import UTC, datetime
from pathlib import Path

_SITECUSTOMIZE = """\
import mmap, os, time

with open(os.path.join(os.path.dirname(__file__), "offset"), "rb") as file:
    offset_ns = memoryview(mmap.mmap(file.fileno(), 16, access=mmap.ACCESS_READ)).cast("q")


def stepped(real_stat):
    def stat(*arguments, **options):
        kind, (fields, named) = real_stat(*arguments, **options).__reduce__()
        named["st_mtime_ns"] += offset_ns[0]
        return kind(fields, named)

    return stat


read_ns, STEPPED = time.clock_gettime_ns, (time.CLOCK_REALTIME, time.CLOCK_BOOTTIME)
time.clock_gettime_ns = lambda clock: read_ns(clock) + (offset_ns[0] if clock in STEPPED else 0)
time.time_ns = lambda: time.clock_gettime_ns(time.CLOCK_REALTIME)
time.monotonic_ns = lambda: read_ns(time.CLOCK_MONOTONIC) + offset_ns[1]
time.time = lambda: time.time_ns() / 1e9
os.stat, os.lstat = stepped(os.stat), stepped(os.lstat)
"""


class Clocks:
    """The clocks of the processes that have `directory` in PYTHONPATH, and the mtimes below `machines`."""

    def __init__(self, directory: Path, machines: Path) -> None:
        self.directory, self._machines = directory, machines
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE)
        with (directory / "offset").open("w+b") as file:
            file.truncate(16)
            self._offset_ns = memoryview(mmap.mmap(file.fileno(), 16)).cast("q")

    def now(self) -> datetime:
        return datetime.fromtimestamp(time.time() + self._offset_ns[0] / 1e9, UTC)

    def step(self, hours: int, *, is_suspended: bool = True) -> None:
        """Unless the machines were suspended, the monotonic clock of the snapshot intervals advances too."""
        step_ns, moved = hours * 3600 * 10**9, set()
        for directory, below, files in os.walk(self._machines):
            for name in (*below, *files):
                with contextlib.suppress(FileNotFoundError):  # the nodes keep running
                    stat = os.lstat(path := f"{directory}/{name}")
                    if stat.st_ino not in moved:
                        os.utime(
                            path, ns=(stat.st_atime_ns, stat.st_mtime_ns - step_ns), follow_symlinks=False
                        )
                        moved.add(stat.st_ino)
        self._offset_ns[0] += step_ns
        if not is_suspended:
            self._offset_ns[1] += step_ns
