"""Runs a test with an application on simulated machines and a simulated bucket, in virtual time."""

import asyncio
import inspect
from random import Random

from neumann.embedded.options import NODE_ID, config_of
from neumann.node.lifecycle import leftover
from tests.campaigns.instances.bucket import DATA_DIR, ROWS
from tests.campaigns.instances.instance import Instance
from tests.campaigns.instances.world import World
from tests.sim.loop import SimLoop
from tests.support.memory_backend import Storage


class SimulatedApp:
    """A simulated application. It runs without the campaign's checker, which allows no second writer."""

    def __init__(self, loop):
        world = World(loop, Random(0))
        self.bucket = world.bucket
        self.machine, self.other, self.third = world.machines
        self._random = world.random

    async def open(self, *rows, machine=None, is_down=False):
        """Start an instance and write these rows. With `is_down`, it starts without the bucket."""
        instance = Instance(machine or self.machine, self.bucket, self._random)
        instance.link.is_down = is_down
        assert await instance.open() is None
        for key in rows:
            await instance.put(key, 0)
        return instance

    async def open_idle(self, *rows):
        """Open and write. Return when the first backup is done, and the whole log is uploaded."""
        instance = await self.open(*rows)
        await asyncio.sleep(10)
        assert await instance.wait_protected(30) is None
        return instance

    async def run(self, *rows, machine=None):
        """Open, write these rows and close. Return all keys of the store."""
        instance = await self.open(*rows, machine=machine)
        all_keys = await instance.keys(ROWS)
        assert await instance.close() is None
        instance.end()
        return all_keys

    async def roll_back_after(self, *rows):
        """Take an image, run with these writes, and put the image back."""
        image = self.machine.disk.fork()
        await self.run(*rows)
        self.machine.disk = image

    def compare(self, storage=None):
        """Return how the machine's directory compares with the bucket."""
        storage = storage or Storage(self.bucket.objects)
        env = self.bucket.file_env(self.machine.disk, self.machine.clock, storage, self._random)
        return leftover.compare(env, config_of(DATA_DIR, NODE_ID, {"protect": self.bucket.location}))


def simulated(test):
    """Run an async test with a SimulatedApp as its first argument."""

    def run(**params):
        with SimLoop() as loop:
            loop.run(test(SimulatedApp(loop), **params), 1000)

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run
