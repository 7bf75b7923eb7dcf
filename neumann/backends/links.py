"""Finds symbolic links through which another user could direct root to files that this user cannot change.

A service's user may move a directory to a second disk, and link it back. Root follows such a link, because
that user could write to the target too. The link can be replaced after the check, so this catches mistakes
and links that were planted in advance, but not a user who acts at the same time.
"""

import contextlib
import os
import subprocess
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from neumann.errors import RefusedByState
from neumann.remedy import shell_word


class _Link(NamedTuple):
    path: str
    status: os.stat_result


def refuse_unsafe(directories: Iterable[str]) -> None:
    """Raise RefusedByState if root reaches one of these through a link whose owner cannot write there.

    It is enough if the owner can write to the link's own target, which may be a parent of the directory.
    Does nothing unless this process is root. The paths must be absolute, but need not exist.
    """
    if os.geteuid() != 0:
        return

    for directory in dict.fromkeys(map(_nearest_directory, directories)):
        for link in _links_on_the_way(directory):
            if not (_may_write(link.status, link.path) or _may_write(link.status, directory)):
                _refuse_unless_read_only(link, directory)


def _refuse_unless_read_only(link: _Link, directory: str) -> None:
    # Nobody may write to a read-only mount, such as a snapshot of the backups, and root can do no harm there.
    if os.statvfs(directory).f_flag & os.ST_RDONLY:
        return

    uid = link.status.st_uid
    raise RefusedByState(
        f"{link.path} is a symbolic link of user {uid} that leads root to "
        f"{os.path.realpath(directory)}, where that user cannot write",
        remedy=f"remove the link unless you know it; to trust it: chown -h root {shell_word(link.path)}",
        detail={"path": link.path, "owner": uid},
    )


def _nearest_directory(path: str) -> str:
    """Return this directory, or if it is missing, the one in which it would be created."""
    path = path.rstrip("/") or "/"
    while not os.path.isdir(path):  # It is False for a loop of links.
        path = os.path.dirname(path)
    return path


def is_same_directory(first: str, second: str) -> bool:
    """Return whether both paths lead to one directory. One that cannot be reached leads to none."""
    try:
        return os.path.samefile(first, second)
    except OSError:
        return False


def leads_out_of(directory: str, path: str) -> bool:
    """Return whether a symbolic link takes `path` out of this directory."""
    root = os.path.realpath(directory)
    return os.path.commonpath([root, os.path.realpath(path)]) != root


def _links_on_the_way(path: str) -> Iterator[_Link]:
    """Yield each link that is followed to resolve this path, including the links in other links' targets."""
    resolved = "/"
    for name in path.split("/"):
        entry = os.path.join(resolved, name)
        if os.path.islink(entry):
            yield _Link(entry, os.lstat(entry))
            yield from _links_on_the_way(os.path.join(resolved, os.readlink(entry)))
        resolved = os.path.realpath(entry)


def _may_write(link: os.stat_result, directory: str) -> bool:
    """Return whether the owner of a link is root, owns the directory, or has permission to write to it."""
    if link.st_uid in (0, os.stat(directory).st_uid):
        return True

    # Only a process of that user gets the kernel's answer, which covers access control lists and NFS.
    try:
        test = subprocess.run(
            ["/bin/sh", "-c", "test -w ."],
            cwd=directory,
            env={},
            stdin=subprocess.DEVNULL,
            user=link.st_uid,
            group=link.st_gid,
            extra_groups=_groups_of(link.st_uid),
            check=False,
        )
    except OSError:  # Root may lack the right to change its user, as in a container. The link is not trusted.
        return False
    return test.returncode == 0


def _groups_of(uid: int) -> list[int]:
    """Return the groups of a user. A container's user may have no account here, and so has none."""
    import pwd  # not on Windows

    with contextlib.suppress(KeyError):
        account = pwd.getpwuid(uid)
        return os.getgrouplist(account.pw_name, account.pw_gid)
    return []
