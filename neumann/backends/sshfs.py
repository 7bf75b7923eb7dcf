"""Refuses to read backups through an sshfs mount that caches.

By default, sshfs remembers listings and sizes for 20 seconds. The newest log of another machine is then
invisible, and so are the records that would reveal it, so a restore would silently miss the newest rows.

The kernel does not list the options that turn the caches off, so they are read from the command line of
sshfs. All of this needs Linux's /proc.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from neumann.errors import RefusedByState

_MOUNT = re.compile(r"^\d+ \d+ (\d+):(\d+) .* - fuse\.sshfs (\S+)", re.MULTILINE)
_ESCAPE = re.compile(r"\\([0-7]{3})")  # as for a space
_NO_CACHES = re.compile(r"(?:^|,|-o)(?:dir_)?cache=no(?:,|$)"), re.compile(r"(?:^|,|-o)attr_timeout=0(?:,|$)")


def refuse_cached(*directories: str) -> None:
    """Raise RefusedByState if one of these local directories is on sshfs, unless its caches are off."""
    for device, source in _mounts():
        for directory in directories:
            if _device_of(directory) == device and not _is_uncached(source):
                raise RefusedByState(
                    f"{directory} is on an sshfs mount of {source} whose caches may hide the newest rows",
                    remedy="name that directory as HOST:PATH, which needs no mount; or, outside a container, "
                    "mount it again with -o dir_cache=no,attr_timeout=0",
                    detail={"path": directory},
                )


def _mounts() -> list[tuple[int, str]]:
    """Return the device and the source of each sshfs mount."""
    try:
        table = os.fsdecode(Path("/proc/self/mountinfo").read_bytes())
    except (FileNotFoundError, PermissionError):  # It is not Linux, or a sandbox hides /proc.
        return []
    return [
        (os.makedev(int(major), int(minor)), _ESCAPE.sub(lambda code: chr(int(code[1], 8)), source))
        for major, minor, source in _MOUNT.findall(table)
    ]


def _device_of(directory: str) -> int | None:
    with contextlib.suppress(OSError):  # Its reader reports a directory that can't be used.
        return os.stat(directory).st_dev
    return None


def _is_uncached(source: str) -> bool:
    """Return whether an sshfs process serves this source, and all that do have their caches off."""
    calls = [
        arguments
        for program, *arguments in _command_lines()
        if os.path.basename(program).endswith("sshfs") and source in arguments
    ]
    return bool(calls) and all(option.search(",".join(call)) for call in calls for option in _NO_CACHES)


def _command_lines() -> Iterator[list[str]]:
    for process in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # It has ended, or is hidden.
            yield os.fsdecode(Path(f"/proc/{process}/cmdline").read_bytes()).split("\0")
