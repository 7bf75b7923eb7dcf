"""Replaces the state in a data directory. The old raft/ and store/ go to `aside/<utc>/` (R12).

Everything happens inside the data directory, because that may be a mount point. The new state is built in
`staging` and then renamed into place under a journal (snapshot/renames.py). So the next start, or the next
tool, finishes a swap after a crash at any step. Without a journal, `staging` holds only debris.

An operator can list, delete or return what is in aside/. Returning it is a swap too. A vote that
returns is still valid: it belongs to its own storage id, which no node has used since.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from neumann.env.interfaces import Disk
from neumann.errors import BadInput, NotFound, RefusedByState
from neumann.format import names
from neumann.format.journal import Journal, Move
from neumann.format.names import Paths
from neumann.storage.snapshot import renames

_REMEDY = "neumann-admin aside-list"


class Aside(NamedTuple):
    """An old state. `holds` are the names in its directory."""

    id: str
    path: str
    bytes: int
    holds: tuple[str, ...]


def staging(paths: Paths) -> Paths:
    """Where a new raft/ and store/ are made."""
    return Paths(f"{paths.scratch}/restore")


def finish_or_undo(disk: Disk, root: str) -> str:
    """Finish a swap that has begun, or remove what was prepared for one. Returns a line on what was done, or
    "".

    Every start, and every tool that changes the directory, calls this first.
    """
    paths = Paths(root)
    outcome = renames.finish(disk, paths)
    disk.remove_tree(staging(paths).root)
    return outcome


def swap_in(disk: Disk, paths: Paths, purpose: str, now_ns: int, also_aside: Sequence[str] = ()) -> str:
    """Put the finished state of `staging` in place. Returns the aside id of the old one, "" for none.
    `also_aside` names other entries of the data directory that go with the old state."""
    fresh = staging(paths)
    inside = fresh.root.removeprefix(f"{paths.root}/")
    old_id, moves = aside_moves(disk, paths, now_ns, also_aside)
    installs = tuple((f"{inside}/{part}", part) for part in (names.RAFT, names.STORE))
    assert all(disk.exists(f"{paths.root}/{source}") for source, _ in installs)
    renames.run(disk, paths, Journal(purpose, moves, installs, (inside,)))
    return old_id


def set_aside(disk: Disk, paths: Paths, purpose: str, now_ns: int) -> str:
    """Move raft/ and store/ to aside/, so that the node starts without state. Returns the aside id."""
    old_id, moves = aside_moves(disk, paths, now_ns)
    if moves:
        renames.run(disk, paths, Journal(purpose, moves, ()))
    return old_id


def rejoin(disk: Disk, root: str, now_ns: int, check_consent: Callable[[], None] = lambda: None) -> str:
    """`neumann-admin rejoin` on a stopped server: set its state aside, so that it joins as new.

    InUse if the server runs, NotFound if there is no state. `check_consent` raises if the state has to stay.
    It is called while the directory is locked.
    """
    paths = Paths(root)
    lock = disk.lock(paths.lock)
    try:
        finish_or_undo(disk, root)
        check_consent()
        aside_id = set_aside(disk, paths, "rejoin", now_ns)
    finally:
        lock.release()
    if not aside_id:
        raise NotFound(f"{root} holds no state", remedy="start the node: it joins the cluster automatically")
    return aside_id


def aside_moves(
    disk: Disk, paths: Paths, now_ns: int, also: Sequence[str] = ()
) -> tuple[str, tuple[Move, ...]]:
    """(aside id, the renames that set raft/, store/ and `also` aside), or ("", ()) if none exists."""
    present = [part for part in (names.RAFT, names.STORE, *also) if disk.exists(f"{paths.root}/{part}")]
    if not present:
        return "", ()
    aside_id = new_aside_id(disk, paths, now_ns)
    return aside_id, tuple((part, f"{names.ASIDE}/{aside_id}/{part}") for part in present)


def new_aside_id(disk: Disk, paths: Paths, now_ns: int) -> str:
    """The time as a name that aside/ does not have yet."""
    stem = datetime.fromtimestamp(now_ns // 1_000_000_000, UTC).strftime("%Y-%m-%dT%H%M%SZ")
    aside_id, number = stem, 1
    while disk.exists(f"{paths.aside}/{aside_id}"):
        number += 1
        aside_id = f"{stem}-{number}"
    return aside_id


def tree_bytes(disk: Disk, path: str, seen: set[int] | None = None) -> int:
    """The size of all files below `path`. A file with several names counts once."""
    seen = set() if seen is None else seen
    total = 0
    for name in disk.list(path):
        try:
            disk.read_link(f"{path}/{name}")
            continue
        except OSError:
            stat = disk.stat(f"{path}/{name}")
        if stat.is_directory:
            total += tree_bytes(disk, f"{path}/{name}", seen)
        elif stat.inode not in seen:
            seen.add(stat.inode)
            total += stat.size_bytes
    return total


def list_aside(disk: Disk, root: str) -> list[Aside]:
    """The old states in aside/, oldest first."""
    paths = Paths(root)
    return [
        Aside(name, f"{paths.aside}/{name}", tree_bytes(disk, f"{paths.aside}/{name}"), tuple(holds))
        for name in disk.list(paths.aside)
        if (holds := disk.list(f"{paths.aside}/{name}"))
    ]


def delete_aside(disk: Disk, root: str, aside_id: str) -> int:
    """Delete one of them permanently. Returns its size. NotFound for an unknown id."""
    aside = find_aside(disk, root, aside_id)
    disk.remove_tree(aside.path)
    disk.sync_dir(Paths(root).aside)
    return aside.bytes


def return_aside(disk: Disk, root: str, aside_id: str, now_ns: int) -> str:
    """Take the old state `aside_id` back. Returns the aside id of the state that it replaces, "" for none.

    InUse if the server runs. RefusedByState if that id holds no raft/ and no store/.
    """
    paths = Paths(root)
    lock = disk.lock(paths.lock)
    try:
        finish_or_undo(disk, root)
        aside = find_aside(disk, root, aside_id)
        parts = [part for part in (names.RAFT, names.STORE) if part in aside.holds]
        if not parts:
            raise RefusedByState(
                f"{aside.path} holds no state of a node, only {', '.join(aside.holds)}",
                remedy="look at it with neumann-admin inspect",
            )
        replaced, moves = aside_moves(disk, paths, now_ns)
        installs = tuple((f"{names.ASIDE}/{aside_id}/{part}", part) for part in parts)
        renames.run(disk, paths, Journal("return", moves, installs))
        if not disk.list(aside.path):
            disk.remove_tree(aside.path)
        return replaced
    finally:
        lock.release()


def find_aside(disk: Disk, root: str, aside_id: str) -> Aside:
    """The old state with this id. BadInput for what can't be an id, NotFound for an unknown one."""
    if not aside_id or "/" in aside_id or aside_id.startswith("."):
        raise BadInput(f"invalid aside id {aside_id!r}", remedy=_REMEDY)
    for aside in list_aside(disk, root):
        if aside.id == aside_id:
            return aside
    raise NotFound(f"nothing is set aside as {aside_id}", remedy=_REMEDY)
