"""An operator's or an automatic restore may return a directory to the state from which its last run began.

Repeating a restore normally changes nothing. But the earlier restore by `restore_if_missing` must not make
the new one count as a repetition.

`World` simulates machines that run an embedded store one after another, all protected by one bucket. A
machine without data restores from the bucket when it opens the store.
"""

from random import Random

import pytest

from neumann.backup.archive.targets import Target, TargetKind
from tests.campaigns.instances.bucket import ROWS
from tests.campaigns.instances.world import World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration


async def run_once(world, machine):
    """Open the store, write and close it. Returns the rows that it had at first."""
    instance = world.start(machine)
    assert await world.open(instance)
    rows = await instance.keys(ROWS)
    await world.write(instance)
    await world.close(instance)
    return rows


def check_undoing_the_second_run(undo):
    """Run the store on two machines in turn, call `undo`, and assert that the second run's write is gone."""

    async def main():
        world = World(loop, Random(0))
        first, second, _ = world.machines
        await run_once(world, first)
        before = world.bucket.latest()

        await run_once(world, second)
        undo(world, second, before)

        assert await run_once(world, second) == before.rows

    with SimLoop() as loop:
        loop.run(main())


def test_an_operator_restores_the_state_from_which_a_run_began():
    def undo(world, machine, before):
        target = Target(TargetKind.INDEX, f"index {before.index}", index=before.index)
        world.bucket.restore(machine.disk, target)
        world.checker.restored(machine.name, before.rows)

    check_undoing_the_second_run(undo)


def test_a_retired_directory_is_replaced_by_the_state_from_which_it_began():
    """The operator retires the second run's timeline, so that the next start restores without it."""

    def undo(world, machine, before):
        world.retire([world.bucket.latest().timeline])

    check_undoing_the_second_run(undo)
