"""A bit rots on a machine that is down. After its restart, nothing wrong is served and nothing is lost."""

from __future__ import annotations

from random import Random

import pytest

from neumann.format import names
from tests.sim.checkers.replicas import compare_rows
from tests.sim.formed import LIMIT_S, formed, write
from tests.sim.machine import Machine
from tests.sim.rot import log_spots
from tests.sim.world import World

pytestmark = pytest.mark.integration


async def _damaged(world: World, victim: Machine, random: Random) -> None:
    """Crash the machine, let a bit rot in a segment with content, and start it again."""
    world.crash(victim, loses_power=random.random() < 0.5)
    if random.random() < 0.5:
        victim.disk = victim.disk.crash(random)
    segments = [name for name in victim.disk.list(victim.paths.wal) if names.parse_segment(name)]
    path = f"{victim.paths.wal}/{random.choice(segments)}"
    file = victim.disk.open(path)
    used = len(file.pread(file.size(), 0).rstrip(b"\0"))
    at = random.randrange(max(1, used))
    bit = random.randrange(8)
    if any(path == spot and at < end for spot, _, end in log_spots(victim)):
        victim.rots(path, "segment", at, bit)
    else:
        world.promises.torn(victim.name)
        victim.disk.flip(path, at, bit)
    world.note("rot", victim.name, path)
    await world.start(victim)


async def _scrubbed(world: World, machine: Machine) -> None:
    """Wait until it has read all its files and repaired them."""
    process, node = machine.running
    for _ in range(2):
        process.run(lambda: node.scrub(begin=True))
        await world.until(lambda: not node.scrub()["running"], LIMIT_S, "the scrub has ended")
    assert node.scrub()["unrepaired"] == 0, node.scrub()


@pytest.mark.parametrize("seed", range(4))
def test_a_flip_in_a_segment_of_one_machine_loses_nothing(seed: int) -> None:
    world = World(f"damage/{seed}")
    random = world.random("damage")

    async def script() -> None:
        first = await formed(world)
        await write(first, range(120))
        written = 120
        for _ in range(4):
            victim = world.leading() if random.random() < 0.4 else random.choice(world.machines)
            await _damaged(world, victim, random)
            await world.until(lambda: world.leader() is not None, LIMIT_S, "one leads")
            await write(world.leading(), range(written, written + 40))
            written += 40
            await world.until(world.is_converged, LIMIT_S, "all replicas equal")
        for machine in world.machines:
            await _scrubbed(world, machine)
            machine.made_whole()
        world.check_files(full=True)
        for machine in world.machines:
            member = world.replica(machine)
            assert member is not None
            compare_rows(machine.name, member.store.view(), world.committed.model)
            assert member.store.view().count() == written

    with world:
        world.loop.run(script())
