"""Lets every node read all its files and repair the damage, like an operator who runs `verify` everywhere.

A node reports files that it did not read, such as the segment that is still being written. If bits rotted in
one of those, this asks for a restore point, whose marker seals the segment, and everything is read again. The
result of a scrub that was already running does not count either, because bits may have rotted after it had
passed; another one follows. A damaged copy in the archive is moved away if wal-push asks for that.
scenario.py calls this once all faults are over.
"""

from __future__ import annotations

import asyncio

from neumann.env.files import read_file
from neumann.errors import OutcomeUnknown, RefusedByState, Unavailable
from neumann.node.node import Node
from tests.sim.checkers.archive import is_corrupt
from tests.sim.checkers.violation import require
from tests.sim.disaster import rejoin
from tests.sim.loop import Process, ProcessDied
from tests.sim.machine import Machine
from tests.sim.settings import ARCHIVE
from tests.sim.world import World

LIMIT_S = 20.0
REMEDY_S = 3.0
"""How long an operator waits while a node reports that it can't open its files."""
STOPS_MAX = 10
"""How often an operator restarts a node that stops by itself with the same message each time."""
_LOOK_S = 0.05


async def repair_file(world: World) -> None:
    """Repair one machine after the other, as often as necessary. Violation if damage stays. A file that no
    peer has any more can't be repaired; then the node asks for a rejoin."""
    for machine in world.machines:
        machine.stops_for_rot = 0
        member_s = now_s = world.loop.time()
        deadline_s = now_s + LIMIT_S
        while not await _is_intact(machine):
            now_s = world.loop.time()
            require(now_s < deadline_s, f"{machine.name} has damage that nobody mends")
            if world.replica(machine) is not None:
                member_s = now_s
            says_so = machine.is_up and now_s - member_s > REMEDY_S
            if says_so or machine.stops_for_rot > STOPS_MAX:
                await rejoin(world, machine)
                await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
                deadline_s = world.loop.time() + LIMIT_S
        machine.made_whole()


def move_corrupt_away(world: World, message: str) -> bool:
    """Follow the remedy of a wal-push that refuses an existing copy. Violation if that copy is good.

    A `cp` copied a segment that rotted meanwhile, and its leader stopped before it read the segment again. No
    `archived` entry counts the copy, and only a `cp` of the next leader would replace it.
    """
    for name in world.shared.list(ARCHIVE):
        path = f"{ARCHIVE}/{name}"
        if (
            f"{name}: exit: exit status {RefusedByState.exit_code}" in message
        ):  # its stderr is only in the log
            data = read_file(world.shared, path)
            require(is_corrupt(data, name), f"the archive's {name} is good, and it is said: {message}")
            world.note("moved away", path)
            world.shared.unlink(path)
            return True
    return False


async def _is_intact(machine: Machine) -> bool:
    """Whether everything on the machine is good. Not yet, if it is down or stops: then it met damage. Also
    not yet while it is no member for a moment, because it installs a snapshot."""
    node, process = machine.node, machine.process
    if node is None or process is None:
        await asyncio.sleep(_LOOK_S)
        return False
    try:
        is_older = process.run(node.scrub)["running"]
        report = first = process.run(lambda: node.scrub(begin=True))
        while report["running"]:
            await asyncio.sleep(_LOOK_S)
            if machine.node is not node:
                return False
            report = process.run(node.scrub)
        if is_older or report["begun"] != first["begun"]:  # an install cut it off
            return False
        not_read = {entry.partition(": ")[0] for entry in report["not_read"]}
        if not not_read.isdisjoint(machine.rotten):
            await _seal(process, node)
            return False
    except (Unavailable, OutcomeUnknown, ProcessDied):
        await asyncio.sleep(_LOOK_S)
        return False
    return not report["unrepaired"]


async def _seal(process: Process, node: Node) -> None:
    """Seal the segment that the cluster writes to."""
    name = f"all is read, {asyncio.get_running_loop().time():.6f}"
    await process.call(node.restore_point(name, REMEDY_S))
