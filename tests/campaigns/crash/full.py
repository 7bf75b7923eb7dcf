"""Repeats a simulated run (runs.py) with a full disk at each change for which the node needs disk space.

The run first happens without faults, so that `points` can list these changes. `run_with_full_disk` then
repeats it with ENOSPC at one point: for that change only, or for a while for all changes that need space.

No acknowledged write may be lost, and clients may get only neumann's own errors. The node must stay up, and
resume automatically when there is space again. A write in place needs no space on most file systems. If it
fails all the same, the node may stop (R9 in docs/internals/architecture.md).
"""

import asyncio
import errno
from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

from neumann.errors import DiskFull, NeumannError, OutcomeUnknown, StorageFailed, Unavailable
from tests.campaigns.crash.runs import new_world, play_run
from tests.campaigns.crash.witness import LIMIT_S, Witness
from tests.sim.checkers.violation import Violation, require
from tests.sim.inode import Write
from tests.sim.loop import ProcessDied
from tests.sim.machine import Machine
from tests.sim.record import Change, ContentChange

LASTS_S = 1.5
"""How long a lasting fault keeps the disk full, in virtual time."""
_RETRY_INTERVAL_S = 0.1
_ADDS_DIRECTORY_ENTRY = ("create", "mkdir", "rename", "link", "symlink")


class Point(NamedTuple):
    """The change at position `number` of a run finds the disk full. If it `lasts`, so do later ones."""

    number: int
    change: Change
    lasts: bool


def needs_space(change: Change) -> bool:
    """Return whether a file system may need a new block for this change."""
    if change.what in (*_ADDS_DIRECTORY_ENTRY, "allocate"):
        return True
    return change.what == "write" and not is_in_place(change)


def is_in_place(change: Change) -> bool:
    """Return whether this overwrites a file's existing space: in the log, the vote or the sync mark."""
    effect = change.does
    if not (isinstance(effect, ContentChange) and isinstance(effect.change, Write)):
        return False
    is_slot_file = change.path.endswith(("/raft/vote", "/raft/sync-mark"))
    return is_slot_file or ("/raft/wal/" in change.path and effect.change.offset > 0)


class FullDisk(Witness):
    """A simulated cluster whose watched node finds its disk full at `point`. Its callers retry after errors.

    Attributes:
        outcomes: Counts what clients and the service manager saw, such as "refused to start".
        failed_change: The first change that found the disk full.
    """

    must_lead = False

    def __init__(self, seed: str, node_count: int, watched: str) -> None:
        super().__init__(seed, node_count, watched)
        self.outcomes: Counter[str] = Counter()
        self.point: Point | None = None
        self.failed_change: Change | None = None
        self._full_since_s = 0.0
        self.watched.disk.fails_with_enospc = self._is_full

    def _is_full(self, change: Change) -> bool:
        """Return whether this change fails. The simulated disk calls this before the change."""
        point = self.point
        if point is None or len(self.changes) < point.number:
            return False
        if self.failed_change is None:
            self.failed_change = change
            self._full_since_s = self.loop.time()
            return True
        return point.lasts and self.loop.time() < self._full_since_s + LASTS_S and needs_space(change)

    async def start(self, machine: Machine, crash_at: int | None = None) -> bool:
        """Start again and again, as a service manager does, as long as the node reports a full disk."""
        assert crash_at is None
        deadline_s = self.loop.time() + LIMIT_S
        while True:
            machine.is_full = True  # This tells the simulator that a refusal to start is expected.
            started = await super().start(machine)
            machine.is_full = self._may_stop(machine)
            if started:
                return True

            self.outcomes["refused to start"] += 1
            if self.loop.time() > deadline_s:
                raise Violation("it does not start")
            await asyncio.sleep(_RETRY_INTERVAL_S)

    def _may_stop(self, machine: Machine) -> bool:
        return machine is self.watched and self.point is not None and is_in_place(self.point.change)

    def _stopped_by_itself(self, machine: Machine, error: BaseException) -> None:
        """Restart a node that has stopped, as a service manager does."""
        if not isinstance(error, NeumannError):
            raise Violation(f"it stops without an error of ours: {error!r}") from error
        if self._may_stop(machine) and machine.node is not None and machine.node.host.is_stopped:
            return  # The last seal of a shutdown has failed. That shutdown must still run to its end.

        super()._stopped_by_itself(machine, error)
        self.outcomes["stopped"] += 1
        self.loop.create_task(self.start(machine))

    async def once(self, machine: Machine, call: Any) -> Any:
        """Call the node once. Raises a client's error if it is down, or goes down meanwhile."""
        if machine.node is None:
            raise Unavailable(f"{machine.name} is down")
        try:
            return await super().once(machine, call)
        except ProcessDied as died:
            raise OutcomeUnknown(f"{machine.name} went down") from died

    async def stop(self, machine: Machine) -> None:
        """Stop the node, once it is up."""
        await self.until(lambda: machine.node is not None, LIMIT_S, f"{machine.name} is up")
        try:
            await super().stop(machine)
        except StorageFailed:
            if not self._may_stop(machine):
                raise
            self.outcomes["stopped without its mark"] += 1
            machine.exit()

    async def on(self, machine: Machine, call: Any) -> Any:
        """Repeat the call as long as the disk is full or there is no leader."""
        deadline_s = self.loop.time() + LIMIT_S
        while True:
            try:
                return await self.once(machine, call)
            except (DiskFull, Unavailable, OutcomeUnknown, StorageFailed) as error:
                if self.loop.time() > deadline_s:
                    raise
                self._count_error(machine, error)
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def write(self, machine: Machine, count: int, value_bytes: int = 20) -> None:
        """Write until `count` rows are acknowledged, and record the errors that clients get."""
        acknowledged = 0
        deadline_s = self.loop.time() + LIMIT_S
        while acknowledged < count:
            operation, command = self._begin_write(value_bytes)
            try:
                index, outcome = await self.once(machine, lambda node, c=command: node.write(c))
            except (OutcomeUnknown, StorageFailed) as error:
                self.clients.end_unknown(operation)
                self._count_error(machine, error)
            except (DiskFull, Unavailable) as error:
                self.clients.end_refused(operation, str(error))
                self._count_error(machine, error)
            else:
                self.clients.end_write(operation, index, outcome)
                acknowledged += 1
                continue

            if self.loop.time() > deadline_s:
                raise Violation(f"writes do not go on: {self.describe()}")
            await asyncio.sleep(_RETRY_INTERVAL_S)

    def _count_error(self, machine: Machine, error: BaseException) -> None:
        """Count a client's error, and whether the node's metrics show a full disk that it reports."""
        self.outcomes[f"told {type(error).__name__}"] += 1
        node = machine.node
        if isinstance(error, DiskFull) and node is not None and node.gauges()["disk_full"]:
            self.outcomes["disk_full shown"] += 1


@cache
def _changes(name: str, seed: int) -> tuple[Change, ...]:
    """Return the changes of a run whose disk is never full.

    A plain `Witness` would not do: its callers retry in another way, so its changes can have other numbers.
    """
    world = new_world(FullDisk, name, seed)
    play_run(name, world)
    return tuple(world.changes)


def points(name: str, seed: int = 1, *, in_place: bool = False) -> Iterator[Point]:
    """Yield the points of a run that need space or, with `in_place`, that overwrite existing space."""
    for number, change in enumerate(_changes(name, seed)):
        is_selected = is_in_place(change) if in_place else needs_space(change)
        if is_selected:
            yield Point(number, change, lasts=False)
            yield Point(number, change, lasts=True)


def run_with_full_disk(
    name: str, point: Point, seed: int = 1, *, no_space_errno: int = errno.ENOSPC
) -> FullDisk:
    """Repeat the run with a full disk at `point`. Raises Violation, with the point as a note."""
    world = new_world(FullDisk, name, seed)
    world.point = point
    world.watched.disk.no_space_errno = no_space_errno

    try:
        play_run(name, world)
        failed = world.failed_change
        is_at_point = failed is not None and (failed.what, failed.path) == (
            point.change.what,
            point.change.path,
        )
        require(is_at_point, f"no room for {failed}, not there")
    except BaseException as error:
        lasts = "for a while" if point.lasts else "once"
        error.add_note(f"no room, {lasts}, at change {point.number}: {point.change.what} {point.change.path}")
        raise
    return world
