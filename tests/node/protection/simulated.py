"""Runs a test in virtual time, on a cluster with `[backup] protect` and a repository in memory.

Decorate an async test with `@simulated`, and begin it with `await cluster.start()`. `asyncio.sleep` then
takes no real time. `cluster.world` (tests/campaigns/protection/world.py) has the hosts, the repository's
`storage` and the `link` to it, and its `write()` writes one row.
"""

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

# Runs a test with each `kind` of repository.
for_bucket_and_directory = pytest.mark.parametrize(
    "kind", [OBJECT_STORE, FILE_SYSTEM], ids=["bucket", "directory"]
)


class SimulatedCluster(Scenario):
    """A cluster with fixed settings, and no faults but those that the test injects.

    It inherits `until_safe`, `suspend`, `check_repository` and the faults from the campaign's Scenario.
    """

    raft_config = None
    """If set, this replaces the [raft] settings of the world."""

    def create_hosts(
        self, kind=OBJECT_STORE, backend=MemoryBackend, nodes=1, retain_entries=100_000, **settings
    ):
        """Create the hosts n1, n2, ... without booting them. `settings` are keys of [backup].

        By default, backups are daily, uploads are immediate, and the nodes keep their log.
        """
        world = self.world
        world.capabilities = kind
        world.backend_type = backend
        world.link.latency_s = 0.03
        defaults = {"backup_every": DAY_S, "backup_log_bytes": 0, "upload_interval": 0.0}
        world.backup = replace(world.backup, **defaults | settings)

        peers = {f"n{n}": f"n{n}:7878" for n in range(1, nodes + 1)}
        configs = [world.config(name, peers) for name in peers]
        wal = replace(configs[0].wal, retain_entries=retain_entries, archive_timeout=600.0)
        raft = self.raft_config or configs[0].raft
        world.hosts = [Host(world, world.network, replace(config, wal=wal, raft=raft)) for config in configs]
        return world.hosts

    async def start(self, *arguments, **settings):
        """Boot the hosts of `create_hosts`, and return their storage once they are SAFE."""
        await asyncio.gather(*(host.boot() for host in self.create_hosts(*arguments, **settings)))
        await asyncio.sleep(10)
        await self.until_safe()
        return self.world.storage

    async def call(self, method, *arguments):
        """Call a method of the leader's node, within its process."""
        host = self.world.leader()
        return await host.process.call(getattr(host.node, method)(*arguments))

    async def request_status(self):
        """Request the leader's status, which probes the repository unless the last probe is very recent."""
        return Status(await self.call("status"))

    async def problem_steps(self):
        """Request the status, and return the `step` of each protection problem, which names its kind."""
        return {problem.step for problem in (await self.request_status()).protection.problems}

    async def segments(self, count):
        """Write and archive this many log segments, with one write each."""
        for _ in range(count):
            await self.world.write()
            await self.call("archive_flush")
        await asyncio.sleep(4)

    def request_backup(self):
        """Tell the leader's schedule to take a backup soon."""
        host = self.world.leader()
        host.process.run(host.node.host.protector._update_leadership).schedule.request_backup()

    async def backup_now(self):
        """Run the admin operation `backup_now` on the leader."""
        host = self.world.leader()
        await host.process.call(host.node.admin.run("backup_now"))

    def follower(self):
        return next(host for host in self.world.hosts if host is not self.world.leader())

    def repository(self):
        """Open the repository as an operator, whose requests bypass the injected request failures."""
        _, repository = self.world.open_as_operator()
        return repository

    def keys(self, suffix):
        """Return the sorted keys of the files in the repository that end with `suffix`."""
        return sorted(key for key in self.world.storage.objects if key.endswith(suffix))

    def manifests(self):
        """Return the keys of the manifests in the repository, of which each backup has one."""
        return self.keys("manifest")

    def is_uploaded(self):
        """Return whether a restore from the repository alone reaches the last acknowledged write."""
        _, restored_index, _ = self.world.restore(SimDisk(), self.world.hosts[0].config)
        _, written_index = self.world.acknowledged[-1]
        return restored_index >= written_index

    async def assert_recovers(self):
        """Wait until a new probe gives the verdict SAFE, and confirm that by a restore.

        Remedies that need an operator are followed, but only if `needs_operator` is set.
        """
        self.note_damage()
        assert self.check_honest(await self.until_safe())


def simulated(test):
    """Run an async test in virtual time, with a SimulatedCluster as its first argument."""

    def run(**params):
        with SimLoop() as loop:
            cluster = SimulatedCluster(loop, seed=1, key_file="", faults=["errors"])
            loop.run(test(cluster, **params), 10_000)

    # Hide the first parameter from pytest, which would look for a fixture of that name.
    _, *other_parameters = inspect.signature(test).parameters.values()
    run.__signature__ = inspect.Signature(other_parameters)
    return run


async def restore_in_place(cluster):
    """Stop the only node, and replace its disk by a restored one. Return its host, which is still off."""
    [host] = cluster.world.hosts
    disk = SimDisk()
    await host.stop()
    cluster.world.restore(disk, host.config)
    host.disk = disk
    return host


async def poll_protected(host, index=0):
    """Send one request of the polling loop behind `wait_protected`. Index 0 means all acknowledged writes.

    The reply has the `index` that is awaited, and a `problem` that is empty once that is protected. It has a
    `remedy` if waiting will not help.
    """
    return await host.process.call(host.node.admin.run("wait_protected", index=index))


async def becomes_protected(host, reply, polls):
    """Continue to poll after `reply` as a client does, for half a second each time. Return the success."""
    for _ in range(polls):
        reply = await poll_protected(host, reply["index"])
        if not reply["problem"]:
            return True
    return False


async def is_protected(host):
    """Return whether a client's `wait_protected` on this host would succeed within a few seconds."""
    return await becomes_protected(host, await poll_protected(host), polls=6)


async def start_second_instance(world, disk):
    """Boot another node from this disk. It cannot reach the cluster, but uses the same repository."""
    other = Host(world, Network(world.loop, Random(1), Trace()), world.hosts[0].config)
    other.disk = disk
    await other.boot()
    await asyncio.sleep(2)
    return other


def new_history(number):
    """Return the history of a new, unrelated cluster. Equal numbers give equal histories."""
    return empty_base("n1", "", b"s" * 16, 1, bytes([number]) * 16, number, 4096).history
