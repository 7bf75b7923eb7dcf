"""Flips bits on the disk of one machine ("bit rot"), wherever docs/runbook.md defines what happens then.

faults.py and the advice campaign use this. repairing.py decides when everything is intact again, and
excuses.py what a node may do until then. Only one machine at a time has corruption, so that a majority has
everything.

Bits never rot in the log after the sync mark, where corruption looks like a torn batch. In a file with two
slots, one stays good. Both rules also hold for what a power failure would leave, if a sync of the mark or of
a slot has failed.

A segment does not rot while the `cp` of an earlier leader is about to copy it over the archive's good copy,
or over the one that the current leader writes first. No node would copy it again (wal-push prevents this).
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable
from random import Random

from neumann.env.files import read_file
from neumann.errors import Corrupt
from neumann.format import names, node_files
from neumann.format.record import SLOT_BYTES, SLOT_COUNT
from tests.sim.machine import Machine

_SHARES = {"table": 40, "segment": 40, "snapshot": 6, "manifest": 4, "slot": 10}
Spot = tuple[str, int, int]
"""(path, first offset, end) of bytes that may rot."""


def rot(machine: Machine, random: Random, *, leads: bool = True) -> str:
    """Flip a bit, and return the file's path, or "" if there is no file of the drawn kind.

    `leads` means that no other machine leads a newer term.
    """
    if machine.disk.is_dead:
        return ""

    kind = random.choices(list(_SHARES), list(_SHARES.values()))[0]
    spots = [spot for spot in _FINDERS[kind](machine) if spot[1] < spot[2]]
    if not leads and machine.commands is not None:
        spots = [spot for spot in spots if not machine.commands.targets(spot[0])]
    if not spots:
        return ""

    path, first, end = random.choice(spots)
    known_as = "table" if kind == "snapshot" and _is_the_stores(machine, path) else kind
    machine.rots(path, known_as, random.randrange(first, end), random.randrange(8))
    return path


def _is_the_stores(machine: Machine, path: str) -> bool:
    """Return whether this file of a snapshot is a hard link to a file of the store.

    If so, its corruption is also in the table file that a merge reads. An equal name alone does not count.
    """
    disk, store_path = machine.disk, f"{machine.paths.store}/{posixpath.basename(path)}"
    return disk.exists(store_path) and disk.stat(store_path).inode == disk.stat(path).inode


def _whole(machine: Machine, path: str) -> Spot:
    return path, 0, machine.disk.stat(path).size_bytes


def _tables(machine: Machine) -> list[Spot]:
    store = machine.paths.store
    return [_whole(machine, f"{store}/{n}") for n in machine.disk.list(store) if names.parse_table(n)]


def _manifests(machine: Machine) -> list[Spot]:
    store = machine.paths.store
    return [_whole(machine, f"{store}/{n}") for n in machine.disk.list(store) if names.parse_manifest(n)]


def _snapshots(machine: Machine) -> list[Spot]:
    """Return the files of published snapshots. Their tables are, or were, those of the store."""
    directory = machine.paths.snapshots
    ids = filter(names.parse_snapshot, machine.disk.list(directory))
    paths = [f"{directory}/{snapshot}/{name}" for snapshot in ids for name in _files(machine, snapshot)]
    return [_whole(machine, path) for path in paths]


def _files(machine: Machine, snapshot: str) -> list[str]:
    file_names = machine.disk.list(f"{machine.paths.snapshots}/{snapshot}")
    return [name for name in file_names if name == names.MANIFEST or names.parse_table(name)]


def _as_left(machine: Machine, path: str) -> tuple[bytes, bytes]:
    """Return a file's contents as they are read now, and as a power failure would leave them."""
    return read_file(machine.disk, path), machine.disk.durable_bytes(path)


def log_spots(machine: Machine) -> list[Spot]:
    """Return the ranges of the log up to the sync mark: the lower of the readable and the durable mark."""
    disk, wal, mark_path = machine.disk, machine.paths.wal, machine.paths.sync_mark
    try:
        marks = [node_files.decode_mark(data, mark_path)[1] for data in _as_left(machine, mark_path)]
    except (FileNotFoundError, Corrupt):
        return []
    mark = min(marks, key=lambda one: (one.segment_first, one.offset))

    spots = []
    for name in disk.list(wal):
        parsed, path = names.parse_segment(name), f"{wal}/{name}"
        if machine.commands is not None and machine.commands.replaces(path):
            continue
        if parsed is not None and parsed[1] < mark.segment_first:
            spots.append(_whole(machine, path))
        elif parsed is not None and parsed[1] == mark.segment_first:
            spots.append((path, 0, min(mark.offset, disk.stat(path).size_bytes)))
    return spots


def _slots(machine: Machine) -> list[Spot]:
    """Return the slots of the vote file and of the sync mark, where both slots have the same value."""
    paths, spots = machine.paths, list[Spot]()
    for path, decode in ((paths.vote, node_files.decode_vote), (paths.sync_mark, node_files.decode_mark)):
        slots = [(at, at + SLOT_BYTES) for at in range(0, SLOT_COUNT * SLOT_BYTES, SLOT_BYTES)]
        try:
            values = {decode(data[slice(*slot)], path) for data in _as_left(machine, path) for slot in slots}
        except (FileNotFoundError, Corrupt):
            continue
        if len(values) == 1:
            spots += [(path, *slot) for slot in slots]
    return spots


_FINDERS: dict[str, Callable[[Machine], list[Spot]]] = {
    "table": _tables,
    "segment": log_spots,
    "snapshot": _snapshots,
    "manifest": _manifests,
    "slot": _slots,
}
