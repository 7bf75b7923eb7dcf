"""Judges one damage: which tool names it, and what a node would serve from the damaged directory.

A damage is handled well if verify-checksums names the file, and if opening the directory either fails with
one of our errors or serves exactly what was written. Anything else is the bug that this package looks for.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum
from typing import NamedTuple

from neumann.backup.archive.catalog import Catalog
from neumann.config import Config
from neumann.env.files import read_file
from neumann.errors import NeumannError
from neumann.format import node_files
from neumann.format.names import Paths
from neumann.node.replica.opening import DurableState, open_replica
from neumann.offline.tools.verify_directory import verify_directory
from neumann.storage.store.view import View
from neumann.storage.wal.segment_file import End
from tests.campaigns.corruption.directory import ARCHIVE, ROOT
from tests.sim.disk import SimDisk

Rows = list[tuple[str, bytes | None, int, int]]


class Served(Enum):
    """The result of opening the directory.

    REFUSED      it does not open
    UNREADABLE   some reads fail, or the log before some entry is missing
    REPAIRED     everything is served, and the damaged file is whole again
    UNUSED       everything is served, because the damaged part is not needed
    """

    REFUSED = "refused"
    UNREADABLE = "unreadable"
    REPAIRED = "repaired"
    UNUSED = "unused"


class Truth(NamedTuple):
    """What was written: all rows at the newest manifest, all frames of the log, and the vote."""

    rows: Rows
    frames: bytes
    vote: node_files.Vote


class Wrong(AssertionError):
    """The node served something else than what was written."""


def named(disk: SimDisk, path: str) -> bool:
    """Whether the tools that read everything name this file, or another name of it."""
    if path.startswith(ARCHIVE):
        return path in _archive_damage(disk)
    inode = disk.stat(path).inode
    corrupt = [one for one in verify_directory(disk, ROOT).corruption if disk.exists(one.path)]
    assert all(one.remedy and one.path in one.message for one in corrupt)
    return any(disk.stat(one.path).inode == inode for one in corrupt)


def anything_named(disk: SimDisk) -> bool:
    """Whether verify-checksums finds any damage."""
    return bool(verify_directory(disk, ROOT).corruption)


def _archive_damage(disk: SimDisk) -> set[str]:
    catalog = Catalog(disk, ARCHIVE)
    bad = {h.path for h in catalog.files if catalog.scan(h, bodies=True).end is not End.SEALED}
    return bad | {problem.path for problem in catalog.problems}  # complete once all files are loaded


def read_truth(disk: SimDisk, config: Config) -> Truth:
    """Everything that a node serves from this directory."""
    opened = _open(disk.fork(), config)
    return Truth(_rows(opened.store.view()), _frames(opened), opened.vote)


def serve(disk: SimDisk, config: Config, truth: Truth) -> Served:
    """Open a copy of the directory as a start does, and read everything. Wrong if anything differs."""
    copy = disk.fork()
    try:
        opened = _open(copy, config)
    except NeumannError as error:
        assert error.message
        return Served.REFUSED
    if opened.vote != truth.vote:
        raise Wrong(f"the vote {truth.vote} became {opened.vote}")
    unreadable = 0
    try:
        if _rows(opened.store.view()) != truth.rows:
            raise Wrong("other rows are served")
    except NeumannError:
        unreadable += 1
    try:
        frames = _frames(opened)
        if not truth.frames.endswith(frames):
            raise Wrong("other frames are served")
        unreadable += len(frames) < len(truth.frames)
    except NeumannError:
        unreadable += 1
    if unreadable:
        return Served.UNREADABLE
    return Served.UNUSED if verify_directory(copy, ROOT).corruption else Served.REPAIRED


def _open(disk: SimDisk, config: Config) -> DurableState:
    return open_replica(disk, Paths(ROOT), config, 0)


def _rows(view: View) -> Rows:
    return [row for run in view.runs() for row in zip(*run, strict=True)]


def _frames(opened: DurableState) -> bytes:
    frames = opened.wal.read_frames(opened.wal.base.index, opened.wal.last.index)
    return b"".join(frame.data for frame in frames)


class Tally:
    """Damages, by kind of file and by result."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()

    def add(self, kind: str, what: str) -> None:
        """Add one result."""
        self.counts[kind, what] += 1

    def total(self, what: str) -> int:
        """The totals over all kinds."""
        return sum(count for (_, one), count in self.counts.items() if one == what)

    def lines(self) -> list[str]:
        """A line for each kind."""
        kinds = dict.fromkeys(kind for kind, _ in self.counts)
        return [
            f"{kind:36} "
            + "  ".join(f"{what} {count}" for (one, what), count in self.counts.items() if one == kind)
            for kind in kinds
        ]


def room_behind_the_mark(disk: SimDisk, path: str) -> int | None:
    """For the open segment: the offset where the log ends and unused room begins. None for another file."""
    mark = node_files.decode_mark(read_file(disk, Paths(ROOT).sync_mark), "")[1]
    is_open = path.endswith(f"-{mark.segment_first:020d}.wal") and path.startswith(ROOT)
    return mark.offset if is_open else None
