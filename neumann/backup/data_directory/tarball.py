"""Recognizes a tarball of /var/lib/neumann and /etc/neumann that was unpacked inside a data directory.

Its state then lies in `<data directory>/var/lib/neumann`, from where init-cluster can start a cluster.
"""

from __future__ import annotations

from collections.abc import Container

from neumann.env.interfaces import Disk
from neumann.format import names
from neumann.format.names import Paths

_DATA = "var/lib/neumann"
_PARENTS = {"var": "lib", "var/lib": "neumann", "etc": "neumann"}
"""The directories that tar creates on the way, each with its only entry."""
TOP_LEVEL = ("var", "etc")


def nested_data(disk: Disk, paths: Paths) -> Paths | None:
    """Return the data directory of an unpacked tarball, or None if there is none."""
    nested = Paths(f"{paths.root}/{_DATA}")
    return nested if disk.exists(nested.raft) or disk.exists(nested.store) else None


def is_alone(disk: Disk, paths: Paths) -> bool:
    """Return whether the directory has no state of its own, and no unknown files but the tarball's."""
    unknown = set(filter(names.is_foreign, disk.list(paths.root)))
    if not unknown.issubset(TOP_LEVEL) or disk.list(paths.raft) or disk.list(paths.store):
        return False
    try:
        return all(set(disk.list(f"{paths.root}/{parent}")) <= {only} for parent, only in _PARENTS.items())
    except NotADirectoryError:
        return False


def remove_leftovers(disk: Disk, paths: Paths, entries_before: Container[str]) -> None:
    """Remove the empty scratch/ and the lock file that a refused command has created beside a tarball.

    The caller still holds the lock, which also covers the directory itself (env/lock.py).
    """
    if nested_data(disk, paths) is None:
        return

    if names.SCRATCH not in entries_before and not disk.list(paths.scratch):
        disk.remove_tree(paths.scratch)
    if names.LOCK not in entries_before and disk.exists(paths.lock):
        disk.unlink(paths.lock)
