"""Restores to points in time, of clusters whose clocks were wrong: a part of scripts/campaign pitr.

Simulated nodes write and archive while their clocks are set ahead, behind and right again, over restarts too.
Clients note each write with true time. Each target is what a right clock showed. A restore must give what
clients saw then, except for the error that a true log time may have, or refuse. It must not refuse if a
majority of the clocks was right all the time.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from random import Random
from typing import NamedTuple

from neumann.backup.archive.targets import parse_target
from neumann.config import Config
from neumann.errors import BeyondArchive, NeumannError
from neumann.format.command import encode_put, pack_value
from neumann.format.special import TIME_ERROR_MAX_NS
from neumann.format.times import time_text
from tests.sim.loop import ProcessDied
from tests.sim.settings import ARCHIVE, make_config
from tests.sim.world import World
from tests.support.histories import make_env, rows_in
from tests.support.restores import RestoreOptions, plan_restore, restore

SECOND_NS = 1_000_000_000
LIMIT_S = 30.0
TROUBLES = 8
TARGETS = 25
KINDS = {"one node": 1, "one clock of three": 3, "any clock of three": 3}


class Write(NamedTuple):
    """A write with the true times at which it began and was acknowledged. None: nobody knows its outcome."""

    key: str
    begun_ns: int
    acknowledged_ns: int | None


class WrongResult(AssertionError):
    """A restore gave other rows, or another exit code, than it should."""


def run_clocks(seed: int, kind: str, targets: int = TARGETS) -> Counter[str]:
    """One cluster and its targets. Returns the counts. WrongResult names what repeats it."""
    counted: Counter[str] = Counter()
    with World(f"clocks {seed}", node_count=KINDS[kind], configure=_archived) as world:
        run = _Run(world, kind)
        world.loop.run(run.script())
        random = world.random("targets")
        for number in range(targets):
            at_ns = random.randrange(run.writes[0].begun_ns, run.writes[-1].begun_ns)
            counted[run.check_restore(at_ns, number)] += 1
    counted["moments"] += targets
    return counted


def _archived(name: str, peers: dict[str, str], random: Random, _: bool) -> Config:
    return make_config(name, peers, random, is_archived=True)


class _Run:
    """One cluster, and what its client saw."""

    def __init__(self, world: World, kind: str) -> None:
        self.world = world
        self.kind = kind
        self.writes: list[Write] = []
        self.random = world.random("clock troubles")

    def now_ns(self) -> int:
        """What a right clock shows."""
        return self.world.machines[0].clock.true_ns()

    async def script(self) -> None:
        for machine in self.world.machines:
            machine.clock.set_right()
        # Until its time service responds. The first node's clock decides when it begins the cluster.
        late = self.world.machines[-1].clock
        if self.random.random() < 0.4:
            late.skew_ns = self._error_ns()
        for machine in self.world.machines:
            await self.world.start(machine)
        if len(self.world.machines) > 1:
            await self.world.until(self.world.is_formed, LIMIT_S, "it is formed")
        client = asyncio.create_task(self._write())
        await asyncio.sleep(self.random.uniform(0.0, 5.0))
        late.set_right()
        await asyncio.sleep(5.0)
        for _ in range(TROUBLES):
            await self._trouble()
            await asyncio.sleep(self.random.uniform(0.0, 12.0))
        for machine in self.world.machines:
            machine.clock.set_right()
        await asyncio.sleep(15.0)
        client.cancel()
        await self.world.until(lambda: self.world.leader() is not None, LIMIT_S, "one leads")
        process, node = self.world.leading().running
        await process.call(node.archive_flush(LIMIT_S))

    async def _write(self) -> None:
        while True:
            await asyncio.sleep(self.random.uniform(0.05, 1.0))
            key, begun_ns = f"k{len(self.writes)}", self.now_ns()
            self.writes.append(Write(key, begun_ns, None))
            machine = self.random.choice(self.world.machines)
            if machine.process is None or machine.node is None:
                continue
            command = encode_put("t", key, pack_value(1))
            with contextlib.suppress(NeumannError, ProcessDied):
                await machine.process.call(machine.node.write(command, timeout_s=2.0))
                self.writes[-1] = Write(key, begun_ns, self.now_ns())

    def _error_ns(self) -> int:
        return round(self.random.choice((-1, 1)) * 10 ** self.random.uniform(1.5, 5) * SECOND_NS)

    async def _trouble(self) -> None:
        """A clock is set, perhaps while its node is down."""
        machines = self.world.machines
        machine = machines[0] if self.kind == "one clock of three" else self.random.choice(machines)
        restarts = machine.is_up and self.random.random() < 0.4
        if restarts:
            self.world.crash(machine)
        if machine.clock.skew_ns and self.random.random() < 0.6:
            machine.clock.set_right()
        else:
            machine.clock.skew_ns += self._error_ns()
        if restarts:
            await self.world.start(machine)

    def check_restore(self, at_ns: int, number: int) -> str:
        """Restore to that time, compare, and return the outcome."""
        disk, root = self.world.shared, f"/restored-{number}"
        target = parse_target(until=time_text(at_ns, 3))
        request = RestoreOptions(target, root, "n1", "h1:7878", wal_dir=ARCHIVE, as_new_cluster=True)
        try:
            env = make_env(disk)
            asyncio.run(restore(env, plan_restore(env, request)))
        except BeyondArchive as error:
            if self.kind == "one clock of three":
                raise WrongResult(f"{target.text}: a majority's clocks were right, and {error}") from error
            return "moments refused"
        keys = {key for _, key in rows_in(disk, root)}
        for write in self.writes:
            was_there = write.acknowledged_ns and write.acknowledged_ns < at_ns - TIME_ERROR_MAX_NS
            was_later = write.begun_ns > at_ns + TIME_ERROR_MAX_NS
            if (was_there and write.key not in keys) or (was_later and write.key in keys):
                what = "is missing" if was_there else "is there"
                raise WrongResult(f"{target.text}: {write} {what}")
        return "moments reached"
