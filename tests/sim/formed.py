"""A simulated cluster that has formed, and writes to it."""

from __future__ import annotations

from random import Random

from neumann.format.command import encode_put, pack_value
from tests.sim.interfaces import Pace
from tests.sim.keeping import form
from tests.sim.loop import Process
from tests.sim.machine import Machine
from tests.sim.world import World

LIMIT_S = 20.0


class _QuickHelper(Pace):
    """The slower the disk, the faster the helper process."""

    def job_s(self, random: Random) -> float:
        return Pace.job_s(self, random) / self.slowness**2


def put_command(key: int) -> bytes:
    return encode_put("t", f"{key:05d}", pack_value(key))


async def write(machine: Machine, keys: range) -> None:
    process, node = machine.running
    for key in keys:
        await process.call(node.write(put_command(key)))


async def formed(world: World) -> Machine:
    """Start everything; the leader's machine."""
    for machine in world.machines:
        machine.pace = _QuickHelper()
    return await form(world)


async def freeze_leader(world: World) -> tuple[Process, list[Machine]]:
    """Return the frozen process and the followers, which have open connections to it."""
    leading = await formed(world)
    followers = [machine for machine in world.machines if machine is not leading]
    for follower in followers:
        await write(follower, range(1))
    frozen, _ = leading.running
    frozen.stall()
    return frozen, followers
