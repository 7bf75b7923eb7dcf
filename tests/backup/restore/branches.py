"""A family of clusters over one archive, and the expected result of each recovery target.

A root cluster works, is restored to some point, and continues as a child. Others are restored from it, from
a child, or from an older timeline. All archive into one directory. `Branches.expected` works out the rows
that a target must give, or the exit code that refuses it. It uses only what `histories.Cluster` recorded,
and nothing of neumann/restore.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import NamedTuple

from neumann.backup.archive.targets import Target, TargetKind
from neumann.env.interfaces import Disk
from neumann.format import names
from neumann.format.history import HistoryRecord
from neumann.format.ids import Timeline
from neumann.format.special import Ended
from tests.support.histories import SECOND, SEGMENT_BYTES, T0, Cluster, Frame, Rows
from tests.support.restores import RestoreOptions

BAD_INPUT, BEYOND, AMBIGUOUS = 2, 3, 6
ANY_TIMELINE = ""
_FOREVER = 1 << 62


class Expected(NamedTuple):
    """Rows, and the (timeline, index) of their last entry, or an exit code."""

    exit_code: int
    rows: Rows | None = None
    origin: tuple[str, int] = ("", 0)


@dataclass
class Branch:
    """A cluster that archives, and the restore points of its lineage. `ended_ns` is when it
    was superseded."""

    cluster: Cluster
    points: list[tuple[str, int]] = field(default_factory=list)
    ended_ns: int = 0

    @property
    def name(self) -> str:
        """What --timeline takes."""
        return str(self.cluster.manifest.history.timeline)

    @property
    def records(self) -> tuple[HistoryRecord, ...]:
        """The records of its history, oldest first."""
        return self.cluster.manifest.history.records

    @property
    def end(self) -> Frame:
        """The last frame in the archive."""
        return self.cluster.archived_end

    @property
    def made_ns(self) -> int:
        """When its restore was. The root was always there."""
        return self.records[-1].time_ns if len(self.records) > 1 else 0

    def fork_of(self, number: int) -> int:
        """The last index of the lineage's stretch `number`."""
        return self.records[number + 1].fork_index if number + 1 < len(self.records) else _FOREVER

    def origin(self, number: int, index: int) -> tuple[str, int]:
        """Where an entry was written. The base of a timeline is its parent's fork."""
        while number and index == self.records[number].base_index:
            index = self.records[number].fork_index
            number -= 1
        return str(self.records[number].timeline), index


class Branches:
    """The world of one seed. Nothing before `first_index` and `first_time_ns` can be restored."""

    def __init__(self, disk: Disk, base: str, seed: int) -> None:
        self.disk = disk
        self.base = base
        self.random = random.Random(seed)
        root = Cluster.fresh(disk, base, self.random.getrandbits(32))
        self.archive = root.archive
        self.backup = f"{base}/snapshots"
        disk.make_dirs(self.backup)
        self.first_index, self.first_time_ns = 0, T0
        self.branches = [Branch(root)]
        self._names = 0
        self.work(self.branches[0])

    # --- what happens ----------------------------------------------------------------------------

    def work(self, branch: Branch) -> None:
        """Write frames of all kinds, restore points, some of them with the same name, and a seal at the
        end."""
        cluster = branch.cluster
        for _ in range(self.random.randrange(1, 4)):
            cluster.work(self.random.randrange(3, 16), self.backup)
            if self.random.random() < 0.6:
                self._names += 1
                name = f"point-{self.random.randint(1, self._names)}"
                branch.points.append((name, cluster.seal(name).last))
        cluster.seal()

    def fork_point(self) -> tuple[Branch, int]:
        """Where the next child begins: a branch, and an index on it that is not a base."""
        branch = self.random.choice(self.branches)
        frame = self.random.choice([f for f in branch.cluster.frames if f.last <= branch.end.last])
        return branch, self.random.randint(frame.first, frame.last)

    def add_child(self, parent: Branch, index: int, root: str, rows: Rows) -> None:
        """`parent` was restored to `index` in `root`, with these rows. The child continues and archives."""
        child = Cluster.restored(parent.cluster, root, rows)
        branch = Branch(child, [(name, at) for name, at in parent.points if at <= index])
        self.work(branch)
        self.branches.append(branch)

    def continue_parent(self) -> None:
        """The cluster that the newest child was restored from still runs. It writes again, from about the
        time of the restore or later."""
        *before, made = self.branches[-1].records
        left = next(branch for branch in self.branches if branch.records == tuple(before))
        resume_ns = made.time_ns + self.random.choice((-SECOND, 0, 60 * SECOND))
        left.cluster.wall_ns = max(left.cluster.wall_ns, resume_ns)
        if not left.ended_ns:
            self.work(left)

    def end(self) -> None:
        """One timeline is superseded, but not the last that is left."""
        active = [branch for branch in self.branches if not branch.ended_ns]
        if len(active) > 1:
            branch = self.random.choice(active)
            branch.ended_ns = branch.cluster.write_special(Ended(Timeline(99, 1), "a test")).time_ns
            branch.cluster.seal()

    def retain(self) -> bool:
        """Delete the log before a snapshot that all branches share, and the older snapshots."""
        forks = [branch.fork_of(0) for branch in self.branches]
        kept = sorted(filter(None, map(names.parse_snapshot, self.disk.list(self.backup))))
        usable = [snapshot for snapshot in kept if snapshot[0] <= min(self.branches[0].end.last, *forks)]
        if not usable:
            return False
        index, _ = self.random.choice(usable)
        root = self.branches[0]
        for segment in root.cluster.log.segments():
            if segment.sealed and segment.last_index <= index:
                self.disk.unlink(f"{self.archive}/{segment.name}")
                root_first = segment.last_index
                for branch in self.branches:
                    branch.points = [(name, at) for name, at in branch.points if at > root_first]
        for older in kept:
            if older[0] < index:
                self.disk.remove_tree(f"{self.backup}/{names.snapshot_name(*older)}")
        self.first_index = index
        self.first_time_ns = next(f.time_ns for f in root.cluster.frames if f.last == index)
        return True

    # --- targets ---------------------------------------------------------------------------------

    def request(self, target: Target, timeline: str, to: str) -> RestoreOptions:
        """A restore to a new directory."""
        return RestoreOptions(
            target=target,
            data_dir=f"{self.base}/nowhere",
            node_id="n1",
            address="h1:7878",
            wal_dir=self.archive,
            snapshot_dir=self.backup,
            segment_bytes=SEGMENT_BYTES,
            timeline=timeline,
            to=to,
        )

    def random_target(self) -> tuple[Target, str]:
        """A target and a --timeline: on entries, between them, outside of the archive, and at its edges."""
        rng = self.random
        branch = rng.choice(self.branches)
        timeline = branch.name if rng.random() < 0.7 else ANY_TIMELINE
        frame = rng.choice(branch.cluster.frames)
        record = rng.choice(branch.records)
        exclusive = rng.random() < 0.3
        match rng.randrange(8):
            case 0 | 1:
                index = rng.randint(frame.first, frame.last)
            case 2:
                edges = (record.fork_index, record.base_index, branch.end.last, self.first_index)
                index = max(0, rng.choice(edges) + rng.choice((-1, 0, 1)))
            case 3 | 4:
                time_ns = frame.time_ns + rng.choice((-1, 0, 1))
                return Target(TargetKind.TIME, f"time {time_ns}", time_ns, exclusive=exclusive), timeline
            case 5:
                edges = (record.fork_time_ns, branch.end.time_ns, self.first_time_ns, T0)
                time_ns = max(1, rng.choice(edges) + rng.choice((-1, 0, 1)))
                return Target(TargetKind.TIME, f"time {time_ns}", time_ns, exclusive=exclusive), timeline
            case 6:
                name = f"point-{rng.randint(1, self._names + 1)}"
                return Target(
                    TargetKind.NAME, f"restore point {name!r}", name=name, exclusive=exclusive
                ), timeline
            case _:
                return Target(TargetKind.LATEST, "latest"), timeline
        return Target(TargetKind.INDEX, f"index {index}", index=index, exclusive=exclusive), timeline

    def expected(self, target: Target, timeline: str) -> Expected:
        """The right result. Branches are in the order of their restores, so the last is the highest."""
        if timeline != ANY_TIMELINE:
            (branch,) = (branch for branch in self.branches if branch.name == timeline)
            return self._on(branch, target)
        until_ns = target.time_ns - target.exclusive if target.kind is TargetKind.TIME else _FOREVER
        candidates = [one for one in self.branches if one.made_ns <= until_ns <= (one.ended_ns or _FOREVER)]
        if not candidates:
            return Expected(AMBIGUOUS)
        branch = candidates[-1]
        rivals = [one for one in self.branches if one is not branch and not one.ended_ns]
        others = [frame for one in rivals for frame in self._data(one)]
        if any(branch.made_ns < frame.time_ns <= until_ns for frame in others):
            return Expected(AMBIGUOUS)
        return self._on(branch, target)

    def _data(self, branch: Branch) -> list[Frame]:
        """The archived frames of clients on this timeline itself."""
        base = branch.records[-1].base_index
        return [
            f for f in branch.cluster.frames if f.is_data and base < f.first and f.last <= branch.end.last
        ]

    def _on(self, branch: Branch, target: Target) -> Expected:
        match target.kind:
            case TargetKind.LATEST:
                return self._state(branch, len(branch.records) - 1, branch.end.last)
            case TargetKind.TIME:
                return self._at_time(branch, target.time_ns - target.exclusive)
            case TargetKind.INDEX:
                index = target.index
            case TargetKind.NAME:
                named = [at for name, at in branch.points if name == target.name]
                if len(named) != 1:
                    return Expected(BAD_INPUT if named else BEYOND)
                index = named[0]
        for number, record in enumerate(branch.records):
            if index == record.base_index or record.base_index < index <= branch.fork_of(number):
                return self._state(branch, number, index - target.exclusive)
        return Expected(BAD_INPUT)  # between a fork and the next base

    def _at_time(self, branch: Branch, time_ns: int) -> Expected:
        if not self.first_time_ns <= time_ns <= branch.end.time_ns:
            return Expected(BEYOND)
        index = branch.cluster.index_at(time_ns)
        number = max(n for n, record in enumerate(branch.records) if record.base_index <= index)
        return self._state(branch, number, index)

    def _state(self, branch: Branch, number: int, index: int) -> Expected:
        index = max(index, branch.records[number].base_index) if number else index
        origin = branch.origin(number, index)
        if index < self.first_index or index > branch.end.last:
            return Expected(BEYOND)
        return Expected(0, branch.cluster.rows_at(origin[1]), origin)
