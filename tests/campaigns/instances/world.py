"""Three machines and their repository. Each method is one step, after which the checker judges."""

import asyncio
import logging
from collections import Counter
from copy import deepcopy
from dataclasses import replace
from random import Random
from typing import NamedTuple

from neumann.config import BackupConfig, SnapshotConfig, StoreConfig, WalConfig
from neumann.embedded.options import NODE_ID, config_of
from neumann.errors import RefusedByState
from tests.campaigns.instances.bucket import DATA_DIR, ROWS, TOKENS, Bucket, printed_in
from tests.campaigns.instances.checker import Checker, Directory, require
from tests.campaigns.instances.instance import Instance
from tests.campaigns.instances.times import Times
from tests.sim.disk import SimDisk
from tests.sim.interfaces import SimClock
from tests.sim.machine import Machine
from tests.sim.net import Network
from tests.sim.trace import Trace
from tests.support.memory_backend import FILE_SYSTEM, OBJECT_STORE

log = logging.getLogger(__name__)

DAY_S = 86_400
REPORT_S = 8.0
"""How soon after its start an instance must report a conflict."""
PROBE_S = 25.0
"""Long enough for an idle instance to look at the repository again."""


class Image(NamedTuple):
    """A snapshot of a machine's disk, and what the application had seen of it by then."""

    disk: SimDisk
    directory: Directory
    taken_s: float


class World:
    def __init__(self, loop, random, seed=0):
        self.loop = loop
        self.random = random
        self.counts = Counter()
        self.events = []
        self.printed = []
        """The commands in the statuses that the operator has read, and not yet acted on."""
        self.clock = SimClock(loop)
        self.times = Times(self.clock, Random(f"times {seed}"))
        self.checker = Checker(
            Bucket("s3://memory/repo", random.choice((OBJECT_STORE, FILE_SYSTEM)), self.clock)
        )
        config = replace(
            config_of(DATA_DIR, NODE_ID, {}),
            wal=WalConfig(segment_bytes_max=16384, retain_entries=random.choice((0, 1000))),
            snapshot=SnapshotConfig(interval_entries=random.choice((10, 300))),
            store=StoreConfig(disk_free_bytes_min=0, scrub_bytes_per_s=0),
            backup=BackupConfig(
                backup_every=random.choice((0, 15.0, DAY_S, DAY_S)),
                upload_interval=random.choice((0.0, 0.0, 3.0)),
            ),
        )
        network = Network(loop, self._new_random(), Trace())
        self.machines = []
        for name in "abc":
            machine = Machine(loop, network, self._new_random(), config, SimDisk())
            machine.name = name
            self.machines.append(machine)
        self._serial = 0

    @property
    def bucket(self):
        return self.checker.bucket

    def _new_random(self):
        return Random(self.random.getrandbits(64))

    def note(self, kind, *details):
        self.counts[kind] += 1
        self.events.append(" ".join(map(str, (f"{self.loop.time():.3f}", kind, *details))))
        log.info("%s", self.events[-1])

    def step(self, kind, *details):
        self.note(kind, *details)
        if self.checker.excuse or kind in ("restore", "retirement"):
            self.times.disturbed()
        self.checker.check()

    def start(self, machine, skew_s=0, *, is_down=False):
        machine.clock.skew_ns = self.clock.skew_ns + skew_s * 10**9
        instance = Instance(machine, self.bucket, self._new_random())
        instance.link.is_down = is_down
        self.checker.starts(instance, skew_s)
        kind = f"start with {self.checker.excuse or 'no excuse'}"
        self.step(kind, machine.name, f"clock {skew_s:+} s", "outage" if is_down else "")
        return instance

    async def open(self, instance):
        """Returns whether the store is open."""
        if error := await instance.open():
            self._answered("open", instance, error)
            self.end(instance)
            return False
        rows = await instance.keys(ROWS)
        self.step("open", instance.name, instance.timeline, f"{len(rows)} rows")
        is_behind = self.checker.opened(instance, rows)
        self.checker.saw_tokens(instance, await instance.keys(TOKENS))
        is_alone = self.checker.excuse != "overlap" and len(self.checker.running) == 1
        if is_behind and is_alone and instance.link.is_healthy and self.random.random() < 0.5:
            retirements = self.counts["retirement"]
            await asyncio.sleep(REPORT_S)
            steps = _failing_steps(await instance.status()) - {"starting"}
            is_resolved = self.counts["retirement"] > retirements
            require(steps or is_resolved, "silent", f"{instance.name} has diverged, and reports no problem")
        return True

    async def write(self, instance):
        for _ in range(self.random.randint(1, 3)):
            self._serial += 1
            key = f"{instance.name}{self._serial}"
            expires_in = self.random.choice((5, 600, 2 * DAY_S)) if self.random.random() < 0.2 else 0
            begun_ns = self.clock.wall_ns()
            await instance.put(key, expires_in)
            self.times.wrote(key, begun_ns)
            self.checker.wrote(instance, key, expires_in)
            self.step("write", key, f"expires in {expires_in} s" if expires_in else "")

    async def wait_protected(self, instance):
        may_fail = self.checker.excuse or not instance.link.is_healthy
        self._answered("wait_protected", instance, await instance.wait_protected(6.0 if may_fail else 60.0))

    async def idle(self, instance):
        """Do nothing for a while, and then read the verdict."""
        retirements = self.counts["retirement"]
        await asyncio.sleep(PROBE_S)
        status = await instance.status()
        steps = _failing_steps(status)
        await asyncio.sleep(0.1)
        if status["verdict"] == "SAFE":
            self.checker.protected(instance)
        elif "timeline" in steps:
            self.checker.refused(instance, status["protection"]["problems"])
            for problem in status["protection"]["problems"]:
                self.printed += printed_in(problem["remedy"])
            if self.counts["retirement"] == retirements:
                self.checker.reported_conflict(instance)
        self.step(f"verdict {status['verdict']}", instance.name, *sorted(steps))
        self.checker.saw_tokens(instance, await instance.keys(TOKENS))

    async def begin_exit(self, instance):
        self._answered("upload before exit", instance, await instance.upload_before_exit())

    async def close(self, instance):
        error = await instance.close()
        self._answered("close", instance, error)
        if error is None:
            self.times.closed_cleanly()
        self.end(instance)

    def end(self, instance, kind="exit"):
        instance.end(loses_power=kind == "power loss")
        self.checker.running.remove(instance.name)
        self.step(kind, instance.name)

    def kill(self, instance):
        self.end(instance, self.random.choice(("kill", "power loss")))

    def lose_volume(self, machine):
        machine.replace_disk()
        self.checker.directories.pop(machine.name, None)
        self.note("lost volume", machine.name)

    def take_image(self, machine):
        self.note("image", machine.name)
        return Image(machine.disk.fork(), deepcopy(self.checker.directories[machine.name]), self.loop.time())

    def roll_back(self, machine, image):
        machine.disk = image.disk.fork()
        self.checker.rolled_back(machine.name, image.directory)
        self.note("rollback", machine.name, f"to the image of {image.taken_s:.3f}")

    def paste(self, printed):
        """Run a printed command, which may be outdated by now."""
        before = self.bucket.copy()
        try:
            self.bucket.retire(printed.named)
        except RefusedByState as error:
            require(self.bucket.objects == before.objects, "remedy", f"it was refused too late: {error}")
            self.note("refused retirement", error)
        else:
            self.checker.pasted(printed, before)
            self._retired(printed.named)

    def retire(self, timelines):
        self.bucket.retire(timelines)
        self._retired(timelines)

    def _retired(self, timelines):
        for timeline in timelines:
            self.checker.retired(timeline)
        self.step("retirement", *timelines)

    def _answered(self, call, instance, error):
        if error is None:
            self.note(call, instance.name)
            self.checker.protected(instance)
        else:
            self.note(f"failed {call}", instance.name, error)
            self.checker.refused(instance, error)
        self.checker.check()


def _failing_steps(status):
    return {problem["step"] for problem in status["protection"]["problems"]}
