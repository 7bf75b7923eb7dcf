"""A repeated restore changes nothing. A restore by `restore_if_missing` is no part of such a repetition."""

from random import Random

import pytest

from neumann.backup.archive.targets import Target, TargetKind
from tests.campaigns.instances.bucket import ROWS
from tests.campaigns.instances.world import World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration


async def run(world, machine):
    """Open the store, write and close it. Returns the rows that it had at first."""
    instance = world.start(machine)
    assert await world.open(instance)
    rows = await instance.keys(ROWS)
    await world.write(instance)
    await world.close(instance)
    return rows


def check_undoing_the_second_run(undo):
    async def main():
        world = World(loop, Random(0))
        first, second, _ = world.machines
        await run(world, first)
        before = world.bucket.latest()
        await run(world, second)
        undo(world, second, before)
        assert await run(world, second) == before.rows

    with SimLoop() as loop:
        loop.run(main())


def test_an_operator_restores_the_state_from_which_a_run_began():
    def undo(world, machine, before):
        target = Target(TargetKind.INDEX, f"index {before.index}", index=before.index)
        world.bucket.restore(machine.disk, target)
        world.checker.restored(machine.name, before.rows)

    check_undoing_the_second_run(undo)


def test_a_retired_directory_is_replaced_by_the_state_from_which_it_began():
    def undo(world, machine, before):
        world.retire([world.bucket.latest().timeline])

    check_undoing_the_second_run(undo)
