"""Runs a test on a simulated, protected cluster, and reads its state."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import replace
from random import Random

import pytest

from neumann.backup.data_directory.adopt import empty_base
from neumann.format.status import Status
from tests.campaigns.protection.scenario import Scenario
from tests.campaigns.protection.world import DAY_S, Host
from tests.sim.disk import SimDisk
from tests.sim.loop import SimLoop
from tests.sim.net import Network
from tests.sim.trace import Trace
from tests.support.memory_backend import FILE_SYSTEM, OBJECT_STORE, MemoryBackend

BOTH = pytest.mark.parametrize("kind", [OBJECT_STORE, FILE_SYSTEM], ids=["bucket", "directory"])


class Situation(Scenario):
    """A cluster with fixed settings."""

    def create_hosts(
        self, kind=OBJECT_STORE, backend=MemoryBackend, nodes=1, retain_entries=100_000, **settings
    ):
        world = self.world
        world.capabilities, world.link.latency_s, world.backend_type = kind, 0.03, backend
        defaults = {"backup_every": DAY_S, "backup_log_bytes": 0, "upload_interval": 0.0}
        world.backup = replace(world.backup, **defaults | settings)
        peers = {f"n{n}": f"n{n}:7878" for n in range(1, nodes + 1)}
        configs = [world.config(name, peers) for name in peers]
        wal = replace(configs[0].wal, retain_entries=retain_entries, archive_timeout=600.0)
        world.hosts = [Host(world, world.network, replace(config, wal=wal)) for config in configs]
        return world.hosts

    async def start(self, *arguments, **settings):
        """Boot the hosts of `create_hosts`, and return their storage once they are SAFE."""
        await asyncio.gather(*(host.boot() for host in self.create_hosts(*arguments, **settings)))
        await asyncio.sleep(10)
        await self.until_safe()
        return self.world.storage

    async def call(self, method, *arguments):
        host = self.world.leader()
        return await host.process.call(getattr(host.node, method)(*arguments))

    async def ask(self):
        return Status(await self.call("status"))

    async def steps(self):
        return {problem.step for problem in (await self.ask()).protection.problems}

    async def segments(self, count):
        for _ in range(count):
            await self.world.write()
            await self.call("archive_flush")
        await asyncio.sleep(4)

    def keys(self, suffix):
        return sorted(key for key in self.world.storage.objects if key.endswith(suffix))

    def is_uploaded(self):
        return self.world.restore(SimDisk(), self.world.hosts[0].config)[1] >= self.world.acknowledged[-1][1]

    async def heals(self):
        self._damaged()
        assert self.check_honest(await self.until_safe())


def simulated(test):
    """Run an async test with a Situation as its first argument."""

    def run(**params):
        with SimLoop() as loop:
            loop.run(test(Situation(loop, 1, "", ["errors"]), **params), 10_000)

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run


async def restore_in_place(it):
    """Stop the only node, and replace its disk by a restored one."""
    [host], disk = it.world.hosts, SimDisk()
    await host.stop()
    it.world.restore(disk, host.config)
    host.disk = disk
    return host


async def step(host, index=0):
    return await host.process.call(host.node.admin.run("wait_protected", index=index))


async def steps(host, reply, count):
    """Repeat the operation as a client does, for half a second each time."""
    for _ in range(count):
        if not (reply := await step(host, reply["index"]))["problem"]:
            return True
    return False


async def is_protected(host):
    return await steps(host, await step(host), 6)


async def start_other(world, disk):
    other = Host(world, Network(world.loop, Random(1), Trace()), world.hosts[0].config)
    other.disk = disk
    await other.boot()
    await asyncio.sleep(2)
    return other


def new_history(number):
    return empty_base("n1", "", b"s" * 16, 1, bytes([number]) * 16, number, 4096).history
