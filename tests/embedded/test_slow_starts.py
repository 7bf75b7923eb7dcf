"""How long `open` and `close` wait for a slow repository, in virtual time.

`open` compares an existing directory with the repository, and gives up on a silent one after `wait_s`,
or after GLANCE_S without `restore_if_missing`.
`close` has SHUTDOWN_S for its upload and for unfinished backup work.

An instance is one run of a simulated application. Its `open` and `close` return an error or None, and
`link.read_s` delays its reads from the repository.
"""

import asyncio
from random import Random

import pytest

from neumann.errors import Unavailable
from neumann.node.lifecycle.admission import GLANCE_S
from neumann.node.protection.rivals import Rivals
from neumann.node.replica.archive.archiving import SHUTDOWN_S
from tests.campaigns.instances.blocking import pause
from tests.campaigns.instances.bucket import ROWS
from tests.campaigns.instances.world import World
from tests.sim.loop import SimLoop

pytestmark = pytest.mark.integration

WAIT_S = 30.0
"""The default of `open`."""


def after_runs_on_two_machines(script):
    """Run `script(world, outdated, current, empty)`, whose last arguments are machines.

    The application has run and written on `outdated`, then on `current`, and never on `empty`.
    """

    async def main():
        for machine in world.machines[:2]:
            instance = world.start(machine)
            assert await world.open(instance)
            await world.write(instance)
            await world.close(instance)
        await script(world, *world.machines)

    with SimLoop() as loop:
        world = World(loop, Random(0))
        try:
            loop.run(main(), 10_000)
        finally:
            for machine in world.machines:
                if machine.is_up:
                    machine.exit()


def test_a_slow_link_does_not_revive_an_outdated_directory():
    async def script(world, outdated, current, empty):
        instance = world.start(outdated)
        instance.link.read_s = 14
        assert await instance.open() is None
        assert await instance.keys(ROWS) == world.checker.promised  # the writes of both runs

    after_runs_on_two_machines(script)


def test_a_slow_link_does_not_refuse_a_current_directory():
    async def script(world, outdated, current, empty):
        instance = world.start(current)
        instance.link.read_s = 14
        assert await instance.open() is None
        assert instance.overridden is None

    after_runs_on_two_machines(script)


def test_a_silent_repository_refuses_the_start_but_not_one_without_restore_if_missing():
    """Bug: an outdated directory was served when the comparison had run out of time."""

    async def script(world, outdated, current, empty):
        instance = world.start(outdated)
        instance.link.read_s = 1000.0
        assert await asyncio.wait_for(instance.open(), WAIT_S + GLANCE_S + 2) is None
        assert type(instance.overridden) is Unavailable

    after_runs_on_two_machines(script)


@pytest.mark.parametrize("end", ["close", "upload_before_exit"])
def test_a_stop_waits_for_the_first_look_for_rivals(end, monkeypatch):
    """The search for other instances in the repository, the "rivals", takes half of SHUTDOWN_S here."""
    decide = Rivals._decide

    def decide_slowly(rivals):
        pause(SHUTDOWN_S / 2 - 1)
        return decide(rivals)

    async def script(world, outdated, current, empty):
        monkeypatch.setattr(Rivals, "_decide", decide_slowly)
        instance = world.start(empty)
        assert await world.open(instance)
        await world.write(instance)
        assert await getattr(instance, end)() is None

    after_runs_on_two_machines(script)


def test_a_repository_that_hangs_from_the_start_does_not_prolong_the_stop():
    async def script(world, outdated, current, empty):
        instance = world.start(current)
        instance.link.on_request = lambda operation, key: pause(1000)
        assert await instance.open() is None
        await asyncio.wait_for(instance.close(), SHUTDOWN_S + 1)

    after_runs_on_two_machines(script)
