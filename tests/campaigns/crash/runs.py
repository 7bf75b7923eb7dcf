"""The runs: short, but with everything that a node does to its disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from typing import Any, TypeVar

from neumann.backup.data_directory.adopt import Fork, SoleVoter, adopt
from neumann.env.files import read_file
from neumann.format import names
from tests.campaigns.crash.witness import LIMIT_S, Witness
from tests.sim.disk import SimDisk


async def alone(world: Witness) -> None:
    """A sole voter: a new cluster, writes, seals, snapshots, a compaction, an archive, a dropped log, pruned
    snapshots, a restart after a killed process, and an orderly one."""
    (machine,) = world.machines
    await world.formed()
    for _ in range(4):
        await world.write(machine, 7)
    await world.on(machine, lambda node: node.snapshot())
    await world.write(machine, 3, value_bytes=900)
    await world.on(machine, lambda node: node.archive_flush())
    world.crash(machine, loses_power=False)
    await world.start(machine)
    await world.until(world.is_formed, LIMIT_S, "it leads again")
    for _ in range(6):
        await world.write(machine, 7)
    await world.on(machine, lambda node: node.snapshot())
    await world.on(machine, lambda node: node.archive_flush())
    await world.settled()
    await world.write(machine, 7)
    await world.settled()
    await world.stop(machine)
    await world.start(machine)
    await world.until(world.is_formed, LIMIT_S, "it leads again")
    await world.write(machine, 2)
    await world.settled()


async def member(world: Witness) -> None:
    """One of three nodes. It joins, follows and leads. It is cut off with a tail that nobody else has, and
    that tail is cut. It falls behind the log, installs a snapshot, and is stopped and started."""
    first, watched = world.node("n1"), world.watched
    await world.formed()
    await world.write(first, 9)
    await world.on(first, lambda node: node.leader_transfer(watched.name))
    if world.must_lead:
        await world.until(lambda: _leads(world, watched.name), LIMIT_S, "it leads")
    await world.write(watched, 9, value_bytes=200)
    await world.settled()
    world.isolate(watched.name, cut=True)
    lost = [asyncio.create_task(world.write_in_vain(watched)) for _ in range(6)]
    others_lead = lambda: not _leads(world, watched.name) and world.leader() is not None  # noqa: E731
    await world.until(others_lead, LIMIT_S, "another leads")
    leader = world.leading()
    await world.write(leader, 3)
    world.isolate(watched.name, cut=False)
    await world.write(leader, 2)
    await world.settled()
    for task in lost:
        await task
    world.isolate(watched.name, cut=True)
    await world.write(leader, 30)
    await world.on(leader, lambda node: node.snapshot())
    await world.write(leader, 3)
    world.isolate(watched.name, cut=False)
    await world.settled()
    await world.write(leader, 9)
    await world.settled()
    await world.on(leader, lambda node: node.snapshot())  # seals a segment, whatever the timing was
    await world.settled()
    await world.stop(watched)
    await world.start(watched)
    await world.write(leader, 3)
    await world.settled()


async def moved(world: Witness) -> None:
    """The directory of a stopped sole voter is copied to another disk, where the node continues."""
    machine = world.watched
    old = await _filled_disk(world)
    machine.disk = SimDisk(clock_ns=old.clock_ns)
    world.record_disk()
    _copy_unsynced(old, machine.disk, machine.paths.root)
    await _continue_on_copy(world)


async def restored(world: Witness) -> None:
    """A full backup is unpacked on a new disk, and adopted as a new timeline, as `init-cluster` does."""
    machine, paths = world.watched, world.watched.paths
    old = await _filled_disk(world)
    machine.replace_disk()
    world.record_disk()
    machine.disk.make_dir(paths.raft)
    for directory in (paths.snapshots, paths.store):
        _copy_unsynced(old, machine.disk, directory)
    process = machine.power_on()
    voter = SoleVoter(machine.name, machine.address, machine.config.wal.segment_bytes_max)
    adopted = process.run(adopt, machine.env(process), paths, voter, Fork("restore"))
    machine.exit()
    world.restored(adopted.manifest.point.index, adopted.base.point)
    world.promise_state(adopted.base.point)
    await _continue_on_copy(world)


async def _filled_disk(world: Witness) -> SimDisk:
    """The disk of a stopped sole voter with table files, published snapshots, and log after them."""
    machine = world.watched
    await world.formed()
    await world.write(machine, 15)
    await world.on(machine, lambda node: node.snapshot())
    await world.write(machine, 2, value_bytes=900)
    await world.settled()
    await world.stop(machine)
    world.check_files()
    return machine.disk


def _copy_unsynced(source: SimDisk, target: SimDisk, path: str) -> None:
    """Copy as `rsync -a` does: nothing is synced, and each hard link becomes a file of its own."""
    if path.endswith(f"/{names.LATEST}"):
        target.symlink(source.read_link(path), path)
    elif source.stat(path).is_directory:
        target.make_dir(path)
        for name in source.list(path):
            _copy_unsynced(source, target, f"{path}/{name}")
    else:
        with closing(target.open(path, write=True, create=True)) as file:
            file.pwrite(read_file(source, path), 0)


async def _continue_on_copy(world: Witness) -> None:
    await world.formed()
    world.first_crash = next(promise.changes for promise in world.promises_made if promise.is_member)
    await world.write(world.watched, 7)
    await world.on(world.watched, lambda node: node.archive_flush())
    await world.settled()


Run = tuple[Callable[[Witness], Coroutine[Any, Any, None]], int, str]
"""(the run, the number of nodes, the watched node)."""

RUNS: dict[str, Run] = {
    "alone": (alone, 1, "n1"),
    "member": (member, 3, "n3"),
}
"""The runs that begin with an empty disk."""
RUNS_ON_COPIES: dict[str, Run] = {"moved": (moved, 1, "n1"), "restored": (restored, 1, "n1")}
"""The runs that begin with files which another program has written, and has not synced."""
ALL_RUNS = RUNS | RUNS_ON_COPIES


W = TypeVar("W", bound=Witness)


def witness(name: str, seed: int = 1) -> Witness:
    """Do the run, and return what was seen."""
    return live(name, make(Witness, name, seed))


def make(kind: type[W], name: str, seed: int) -> W:
    """A world of that class for this run."""
    _, node_count, watched = ALL_RUNS[name]
    return kind(f"crash/{name}/{seed}", node_count, watched)


def live(name: str, world: W) -> W:
    """Do a run in that world, and check that nothing was lost."""
    run, _, _ = ALL_RUNS[name]
    with world:
        world.loop.run(run(world), 300.0)
        world.finish_checks()
    return world


def _leads(world: Witness, name: str) -> bool:
    member = world.replica(world.node(name))
    return member is not None and member.leads
