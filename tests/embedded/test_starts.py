"""An `open` with `restore_if_missing` restores an empty directory first, so it starts its node only once.

If its first check misses the backups, it needs a second start. The test runs in virtual time, in a `World` of
simulated machines that share one repository.
"""

from random import Random

import pytest

from neumann.node.lifecycle import admission
from tests.campaigns.instances.bucket import ROWS
from tests.campaigns.instances.instance import Instance
from tests.campaigns.instances.world import World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("backups_appear_late", "node_starts"), [(False, 1), (True, 2)])
def test_an_empty_directory_is_restored_before_its_node_starts(backups_appear_late, node_starts, monkeypatch):
    started = []
    running = Instance.running
    check_repository = admission.check_repository

    def count_start(instance, config, writer):
        started.append(instance)
        return running(instance, config, writer)

    def miss_backups_at_first(env, config, decision, **options):
        return check_repository(env, config, decision, **options) if started else decision

    async def main():
        world = World(loop, Random(0))
        # A run on one machine fills the repository.
        first = world.start(world.machines[0])
        assert await world.open(first)
        await world.write(first)
        rows = await first.keys(ROWS)
        await world.close(first)

        # The next run starts on an empty machine.
        monkeypatch.setattr(Instance, "running", count_start)
        if backups_appear_late:
            monkeypatch.setattr(admission, "check_repository", miss_backups_at_first)
        second = world.start(world.machines[1])
        assert await world.open(second)

        assert await second.keys(ROWS) == rows
        assert len(started) == node_starts
        await world.close(second)

    with SimLoop() as loop:
        loop.run(main(), 10_000)
