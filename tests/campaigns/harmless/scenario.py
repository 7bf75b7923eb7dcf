"""Turns a seed into a series of harmless events, and asserts that none does harm. Start at `simulate`."""

import asyncio
import itertools
from dataclasses import replace
from random import Random

from neumann.backup.verify import CHECKSUMS, FULL_DRILL
from neumann.errors import NeumannError, Unavailable
from neumann.format.status import Status
from tests.campaigns.harmless.outages import Outages
from tests.campaigns.instances.bucket import ROWS
from tests.campaigns.instances.checker import require
from tests.campaigns.instances.instance import Instance
from tests.campaigns.instances.scenario import simulation
from tests.campaigns.instances.world import DAY_S, PROBE_S, World

EPISODES = 6
_OVERLAP_S_MAX = 12.0
_GRACE_S = 30.0
"""The time that the manual asks for between SIGTERM and SIGKILL."""
_BECOMES_SAFE_S = 4 * PROBE_S
"""A step that has failed in an outage is repeated after at most a minute."""


class UnattendedInstance(Instance):
    """An instance whose refusals no operator overrides. `restores` is its `restore_if_missing`."""

    def __init__(self, machine, bucket, random, *, restores):
        self._restores = restores
        super().__init__(machine, bucket, random)

    async def _main(self, config):
        return await self._run_once(config, restores=self._restores)


class Scenario:
    """Chooses and plays the episodes of one seed. Each ends one instance, and opens its successor.

    Every fourth seed has `protect` without `restore_if_missing`, and so keeps its disk.
    """

    def __init__(self, loop, seed):
        self.random = Random(seed)
        self.world = World(loop, self.random, seed)
        for machine in self.world.machines:  # Without automatic backups, a drill would have nothing to test.
            backup = replace(machine.config.backup, backup_every=machine.config.backup.backup_every or DAY_S)
            machine.config = replace(machine.config, backup=backup)
        self.outages = Outages(self.world, Random(f"outages {seed}"))
        self.restores = seed % 4 != 3
        self.acknowledged = set()
        self.instance = None
        """The instance that serves the application."""
        self._serials = itertools.count(1)

    async def run(self):
        episodes = [
            self.restart,
            self.read_elsewhere,
            self.kill,
            self.kill_while_stopping,
            self.kill_while_starting,
        ]
        if self.restores:
            episodes += [self.restart_without_a_volume, self.deploy, self.deploy_with_overlap]

        await self.open(self.world.machines[0])
        for _ in range(EPISODES):
            await self.work()
            episode = self.random.choice(episodes)
            self.world.note(f"episode {episode.__name__}")
            await episode()

        await self.work()
        await self.outages.wait_for_end()
        await self.require_safe()
        await self.close(self.instance)
        self.check_repository()

    # --- the episodes --------------------------------------------------------------------------------

    async def restart(self):
        await self.stop()
        await self.pause()
        await self.open(self.instance.machine)

    async def restart_without_a_volume(self):
        await self.stop()
        self.world.lose_volume(self.instance.machine)
        await self.pause()
        await self.open(self.instance.machine)

    async def read_elsewhere(self):
        """Let one or two readers visit the stopped store, which then returns to its own directory."""
        await self.stop()
        await self.outages.wait_for_end()
        home = self.instance.machine

        for _ in range(self.random.randint(1, 2)):
            await self.serve_from(self.start(self.other_machine(home), restores=True))
            await self.pause()
            await self.close(self.instance)
        await self.open(home)

    async def kill(self):
        await self.kill_and_restart(self.instance)

    async def kill_while_stopping(self):
        with self.outages.possible("stop", requests=30):
            self.instance.stop.set()
            await asyncio.sleep(self.random.choice((0.3, 2, 10)) * self.random.random())
        await self.kill_and_restart(self.instance)

    async def kill_while_starting(self):
        await self.stop()
        if self.restores and self.random.random() < 0.5:
            self.world.lose_volume(self.instance.machine)

        with self.outages.possible("start", requests=100):
            starting = self.start(self.instance.machine)
            await asyncio.sleep(self.random.choice((0.3, 2, 10)) * self.random.random())
        await self.kill_and_restart(starting)

    async def deploy(self):
        """Stop the old instance, and then start the new one."""
        await self.outages.wait_for_end()
        await self.close(self.instance)
        await self.serve_from(self.start(self.other_machine(self.instance.machine)))

    async def deploy_with_overlap(self):
        """Start the new instance, and keep writing on the old one until the new one has reported ready."""
        await self.outages.wait_for_end()
        new = self.start(self.other_machine(self.instance.machine))
        stops_s = self.world.loop.time() + self.random.uniform(0, _OVERLAP_S_MAX)
        while self.world.loop.time() < stops_s or not new.has_met_holder:
            require(self.world.loop.time() < stops_s + _OVERLAP_S_MAX, "stalled rollout", new.name)
            await asyncio.sleep(2 * self.random.random())
            # A holder that is asked refuses writes until it has confirmed its record again.
            await self.write(may_be_unavailable=self.outages.has_just_ended)

        await self.close(self.instance)
        await self.serve_from(new)

    # --- their steps ---------------------------------------------------------------------------------

    def other_machine(self, own):
        """Return a machine other than `own`. It is empty, or has the directory of an earlier instance."""
        machine = self.random.choice([machine for machine in self.world.machines if machine is not own])
        if self.random.random() < 0.5:
            self.world.lose_volume(machine)
        return machine

    async def pause(self):
        await asyncio.sleep(self.random.choice((0, 1, 15, 60)) * self.random.random())

    def start(self, machine, *, restores=False):
        """Start an instance. With `restores`, it has `restore_if_missing` in every seed."""
        random = Random(self.random.getrandbits(64))
        instance = UnattendedInstance(machine, self.world.bucket, random, restores=restores or self.restores)
        self.outages.connect(instance.link)
        self.world.note("start", machine.name)
        return instance

    async def open(self, machine):
        with self.outages.possible("start", requests=100):
            await self.serve_from(self.start(machine))

    async def serve_from(self, instance):
        """Wait until the instance has opened the store, which must have every acknowledged write."""
        error = await instance.open()
        require(error is None, "refused start", f"{instance.name}: {error}")
        self.world.note("open", instance.name, instance.timeline)

        self.require_all(await instance.keys(ROWS), f"the store on {instance.name}")
        self.instance = instance

    async def work(self):
        """Use the store for a moment, or for longer than an outage."""
        with self.outages.possible("run", requests=30):
            for _ in range(self.random.randint(0, 4)):
                await asyncio.sleep(self.random.choice((0, 0.1, 2, 20)) * self.random.random())
                await self.write()

    async def write(self, *, may_be_unavailable=False):
        key = f"{self.instance.name}{next(self._serials)}"
        try:
            await self.instance.put(key, expires_in=0)
        except NeumannError as error:
            require(may_be_unavailable and isinstance(error, Unavailable), "refused write", f"{key}: {error}")
            return
        self.acknowledged.add(key)
        self.world.note("write", key)

    async def stop(self):
        """Close the store, or let the program exit with a handler that may write."""
        began_s = self.world.loop.time()
        with self.outages.possible("stop", requests=30):
            if self.random.random() < 0.7:
                await self.write()
            if self.random.random() < 0.3:
                error = await self.instance.upload_before_exit()
                require(error is None, "failed exit", f"{self.instance.name}: {error}")
                self.world.note("upload before exit", self.instance.name)
                if self.random.random() < 0.5:
                    await self.write()
            await self.close(self.instance)
        require(self.world.loop.time() - began_s < _GRACE_S, "slow stop", self.instance.name)

    async def close(self, instance):
        error = await instance.close()
        instance.end()
        self.world.note("close", instance.name)

        if self.acknowledged:  # A first run without writes may end before it has uploaded anything.
            latest = self.world.bucket.latest()
            require(not latest.refusal, "refused restore", latest.refusal)
            self.require_all(latest.rows, "a restore of latest")
        require(error is None, "failed close", f"{instance.name}: {error}")

    async def kill_and_restart(self, instance):
        instance.end()
        self.world.note("kill", instance.name)
        if self.random.random() < 0.5:
            instance.link.deliver_late()  # The repository completes the uploads that it had received.

        await self.pause()
        await self.open(instance.machine)

    # --- the checks ----------------------------------------------------------------------------------

    def require_all(self, rows, where):
        lost = self.acknowledged - rows
        require(not lost, "lost", f"{where} lacks {sorted(lost)}")

    async def require_safe(self):
        """Wait until the store is SAFE, and has a verified backup."""
        deadline_s = self.world.loop.time() + _BECOMES_SAFE_S
        while True:
            status = Status(await self.instance.status())
            if status.verdict == "SAFE" and status.protection.last_verification:
                return
            require(self.world.loop.time() < deadline_s, "not safe", status.protection)
            await asyncio.sleep(5)

    def check_repository(self):
        for scope in (CHECKSUMS, FULL_DRILL):
            result = self.world.bucket.verify(scope)
            require(result.ok, "failed check", [*result.problems, *result.known_losses])


def simulate(seed):
    """Run one seed and return its World."""
    with simulation("harmless", seed, Scenario) as scenario:
        scenario.world.loop.run(scenario.run(), limit_s=3600)
    return scenario.world
