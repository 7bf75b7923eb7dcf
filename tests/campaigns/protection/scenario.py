"""One seed: random faults under the Honest invariant, then the Live one."""

import asyncio
import contextlib
import re
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from unittest import mock

from neumann.backends.keys import create_key_file
from neumann.backup import admission, verify
from neumann.backup.files import retire
from neumann.errors import NeumannError
from neumann.format import names
from neumann.format.status import Status
from neumann.node.protection.report import LAG_S_MAX
from neumann.node.status.report import cluster_status
from tests.campaigns.protection import mounts
from tests.campaigns.protection.link import HANG_S
from tests.campaigns.protection.world import DAY_S, Host, World
from tests.sim import merges
from tests.sim.disk import SimDisk
from tests.sim.loop import ProcessDied, SimLoop, current_process
from tests.sim.net import Network
from tests.sim.trace import Trace
from tests.support.relay import MBIT

FAULTS = (
    *("errors", "outage", "blackout", "denied", "unmounted"),
    *("deleted", "emptied", "corrupt", "unreadable"),
    *("transfer", "kill", "restart", "disaster", "copy", "staging", "months"),
)
_LIVE_S = 700.0
"""Longer than the longest pause between two attempts of a backup."""


class Scenario:
    def __init__(self, loop, seed, key_file, faults):
        self.world = world = World(loop, seed, key_file)
        self.spare = world.new_repository()
        self.random = world.random
        self.faults = faults or self.random.sample(FAULTS, self.random.randint(1, 4))
        self.damaged_ns = 0
        """The time of the last outside change that a listing shows."""
        self.hidden = {}
        """Key -> corrupt content that only a check can find, as long as none has run."""
        self.checked_ns = 0
        self.needs_operator = False
        world.storage.on_request = self._on_request

    def _on_request(self, operation, key):
        process = current_process()
        if operation in ("put", "delete") and process is not None and process.name.startswith("other"):
            self._damaged()

    def _damaged(self):
        self.damaged_ns = self.world.clock.wall_ns()

    async def sleep(self, least, most):
        await asyncio.sleep(self.random.uniform(least, most))

    async def run(self):
        world = self.world
        await asyncio.gather(*(host.boot() for host in world.hosts))
        await self.until_safe()
        tasks = [world.loop.create_task(work) for work in (world.client(), self.watch_verdict())]
        for _ in range(self.random.randint(3, 7)):
            await self.sleep(0, 5)
            chosen = self.random.sample(self.faults, min(len(self.faults), self.random.choice((1, 1, 2))))
            if len({*chosen} & {*FAULTS[9:]}) > 1:
                chosen = chosen[:1]  # one operator at a time
            for fault in chosen:
                world.note(fault)
            await self.raising(tasks, asyncio.gather(*(getattr(self, fault)() for fault in chosen)))
        await self.raising(tasks, self.recover())
        await self.sleep(LAG_S_MAX, LAG_S_MAX + 4)
        await self.raising(tasks, self.recover())
        for task in tasks:
            task.cancel()

    def draw_bandwidth(self, random):
        """Half of the links are slow. Large writes then join the faults, unless one is tested alone."""
        if random.random() < 0.5:
            up, down = random.choice(((1, 1), (1, 4), (2, 1), (5, 20)))
            self.world.link.bytes_per_s = {"up": up * MBIT, "down": down * MBIT}
            self.world.note("slow links", up, down)
            if len(self.faults) > 1:
                self.faults = [*self.faults, "bulk"]

    async def raising(self, tasks, work):
        """Wait for `work`, but fail as soon as one of the endless tasks does."""
        done, _ = await asyncio.wait([asyncio.ensure_future(work), *tasks], return_when="FIRST_COMPLETED")
        for task in done:
            task.result()

    async def run_with_merges(self, seed):
        with merges.scaled_down(Random(f"{seed}/merges"), self.world.counts):
            compacting = self.world.loop.create_task(self.compact())
            await self.raising([compacting], self.run())
            compacting.cancel()

    async def run_on_mount(self, work, random):
        if not mounts.draw_traits(self.world, random):
            await work
            return
        other_programs = self.world.loop.create_task(mounts.leave_foreign_files(self.world, random))
        await self.raising([other_programs], work)
        other_programs.cancel()

    async def compact(self):
        """Beside all faults, an operator requests full merges. The first may raise the feature level."""
        while True:
            await self.sleep(1, 30)
            if (host := self.world.leader()) is not None:
                with contextlib.suppress(NeumannError, ProcessDied):
                    reply = await merges.compact(host, upgrade=True)
                    self.world.note("upgrades" if reply["upgraded"] else "compactions")

    # --- Honest ------------------------------------------------------------------------------------

    async def status(self):
        """As a request to a node reports it, or as the metrics do, which cause no probe."""
        if (host := self.world.leader()) is None:
            return None
        if self.random.random() < 0.25:
            with contextlib.suppress(ProcessDied):
                await host.process.call(host.node.status())
        if (host := self.world.leader()) is None:
            return None
        replica = host.node.replica
        return Status(host.process.run(cluster_status, replica, replica.archiving.archiver))

    async def watch_verdict(self):
        reason = ""
        while True:
            await self.sleep(0.05, 1.0)
            assert not self.world.link.needless_repeats, "a slow transfer was taken for a hung one"
            if (status := await self.status()) is None:
                continue
            if reason != (reason := re.sub(r"\d+ s", "N s", status.reason)):
                self.world.trace.note(self.world.loop.time(), status.verdict, status.leader, reason)
            assert (status.verdict == "SAFE") == (not status.remedy), status
            if status.verdict == "SAFE":
                self.check_honest(status, restores=self.random.random() < 0.25)

    def check_honest(self, status, *, restores=True):
        """Returns whether a restore has confirmed the verdict."""
        world, protection = self.world, status.protection
        window, since_s = protection.window, world.loop.time() - LAG_S_MAX - world.backup.upload_interval
        due = max((index for time_s, index in world.acknowledged if time_s <= since_s), default=0)
        assert window is not None and window.last_index >= due, f"SAFE without entry {due}: {protection}"
        if not restores or protection.last_probe_ns <= self.damaged_ns:
            return False
        objects = world.storage.objects
        is_hidden = world.storage.unreadable or any(
            objects.get(key, b"").startswith(data) and not _is_old_part(key, window)
            for key, data in self.hidden.items()
        )
        try:
            timeline, index, keys = world.restore(SimDisk(), world.hosts[0].config)
        except (NeumannError, OSError) as error:
            assert is_hidden, f"SAFE, but the restore fails: {error}"
            return False
        assert is_hidden or (timeline == window.timeline and index >= window.last_index), (
            f"SAFE with {window}, but the restore reaches {index} on {timeline}"
        )
        assert timeline != window.timeline or not (wrong := world.wrong_rows(index, keys)), f"rows {wrong}"
        world.counts["restores checked"] += 1
        return not is_hidden

    # --- Live --------------------------------------------------------------------------------------

    async def recover(self):
        """The faults have stopped. The daily check runs, and the cluster must become SAFE and restorable."""
        world = self.world
        world.storage.deliver_late()
        await self.until_safe()
        for _ in range(3):
            self.check_repository()
            await asyncio.sleep(4)
            if self.check_honest(await self.until_safe()):
                return
        raise AssertionError(f"still corrupt: {sorted(self.hidden)}")

    def check_repository(self):
        env, repository = self.world.direct()
        with contextlib.suppress(NeumannError), mock.patch.object(verify, "sleep"):
            report = verify.verify(repository, verify.FULL._replace(cluster=False), env=env)
            self.world.note("checked", *(problem.message for problem in report.problems))
            mounts.check_report(self.world, report)
            self._damaged()
            self.hidden = {}

    async def until_safe(self):
        deadline_s, status = self.world.loop.time() + _LIVE_S, None
        while self.world.loop.time() < deadline_s:
            status = await self.status()
            if status is not None and status.protection is not None:
                if status.verdict == "SAFE" and status.protection.last_probe_ns > self.damaged_ns:
                    return status
                is_full = self.world.storage.capacity_bytes is not None  # no probe runs while uploads fail
                if status.protection.last_probe_ns > self.damaged_ns or status.protection.broken or is_full:
                    await self.follow_remedy(status)
            await asyncio.sleep(0.5)
        raise AssertionError(f"not SAFE after {_LIVE_S:g} s: {status and (status.reason, status.remedy)}")

    async def follow_remedy(self, status):
        """Do what the remedy says, if it is one of those that may need an operator."""
        world, remedy, host = self.world, status.remedy, self.world.leader()
        if not re.search("--init|timeline-retire|move all its files|new repository", remedy):
            return
        if "If they stay missing" in remedy and not self.needs_operator:
            return  # the cluster must then become SAFE by itself
        assert self.needs_operator, f"no fault justifies this remedy: {status.reason}"
        world.note("remedy", remedy)
        if "--init" in remedy:
            assert world.capabilities.directories
            assert status.protection.broken
            writer = SimpleNamespace(has_log_point=lambda point: None)
            admission.admit(
                world.direct()[1], host.node.replica.manifest, writer, protect=world.location, init=True
            )
        elif "move all its files" in remedy:
            [prefix] = re.findall(r"timeline \d+-(\w+) is unknown|-(\w+)\.history", status.reason)[:1]
            for key in [key for key in world.storage.objects if re.search(f"wal/.*{''.join(prefix)}", key)]:
                del world.storage.objects[key]
        elif "timeline-retire" in remedy:
            arguments = remedy.split(f"timeline-retire --repo {world.location} ")[1]
            named = re.sub(r"^--encryption-key-file \S+", "", arguments).split()
            retire.retire(world.direct()[1], named, world.clock.wall_ns(), status["timeline"])
        else:
            assert self.spare != world.location, "the new repository was refused too"
            world.location, self.hidden = self.spare, {}
            world.backup = replace(world.backup, protect=self.spare, repo=self.spare)
            for host in world.hosts:
                host.config = replace(host.config, backup=world.backup)
                host.process.run(host.node.take_config, host.config)
        self._damaged()
        await asyncio.sleep(2)

    # --- faults of the repository ------------------------------------------------------------------

    async def errors(self):
        self.world.storage.fault_rate = self.random.choice((0.02, 0.1, 0.5))
        await self.sleep(1, 15)
        self.world.storage.fault_rate = 0.0
        await self.sleep(0, 3)
        self.world.storage.deliver_late()

    async def outage(self):
        self.world.storage.is_down = True
        await self.sleep(0.1, 20)
        self.world.storage.is_down = False

    async def blackout(self):
        self.world.link.is_black = True
        await self.sleep(0.1, HANG_S / 2)
        self.world.link.is_black = False

    async def bulk(self):
        for _ in range(self.random.randint(1, 3)):
            await self.world.write_large(self.random.randint(100_000, 1_000_000))
        await self.sleep(0, 20)

    async def denied(self):
        self.world.storage.denied = {self.random.choice(("delete", "delete", "put", "list", "get"))}
        await self.sleep(1, 15)
        self.world.storage.denied = set()

    async def unmounted(self):
        storage = self.world.storage
        if self.world.capabilities.directories:  # the mount point is there, and empty
            volume, storage.objects = storage.objects, {}
            self._damaged()
            await self.sleep(0.1, 20)
            written, storage.objects = storage.objects, volume
            self._damaged()
            assert not written, f"written to the mount point: {sorted(written)}"
            await asyncio.sleep(1)

    def _some_key(self):
        """Mostly one that `latest` needs."""
        keys = sorted(self.world.storage.objects.keys() - self.world.storage.foreign)
        kind = self.random.choice(
            (r"\.wal$", r"\.wal$", r"\.part$", r"\.table$", "manifest$", "history$", "")
        )
        keys = [key for key in keys if re.search(kind, key)]
        return self.random.choice(keys[-4:] if kind and self.random.random() < 0.7 else keys) if keys else ""

    async def deleted(self):
        if key := self._some_key():
            self.world.note("object deleted", key)
            self.needs_operator |= key.endswith("history") and self.world.capabilities.directories
            del self.world.storage.objects[key]
            self._damaged()

    async def emptied(self):
        self.needs_operator |= self.world.capabilities.directories
        self.world.storage.objects.clear()
        self._damaged()

    async def corrupt(self):
        storage = self.world.storage
        if (key := self._some_key()) and storage.objects[key]:
            self.world.note("object corrupted", key)
            storage.corrupt(key, self.random.randrange(len(storage.objects[key])))
            self.hidden |= dict.fromkeys(storage.links(key), storage.objects[key])
            self._damaged()

    async def unreadable(self):
        if key := self._some_key():
            self.world.storage.unreadable.add(key)
            await self.sleep(1, 20)
            self.world.storage.unreadable.clear()

    # --- faults of the cluster ---------------------------------------------------------------------

    async def transfer(self):
        if (host := self.world.leader()) is not None:
            with contextlib.suppress(NeumannError):
                await host.process.call(host.node.leader_transfer(self.random.choice(self.world.hosts).name))

    async def kill(self):
        host = self.world.leader() or self.random.choice(self.world.hosts)
        host.crash(loses_power=self.random.random() < 0.5)
        await self.sleep(0.1, 5)
        await host.boot()

    async def restart(self):
        """All nodes stop cleanly at once. Without other faults, the repository then has every write."""
        world, before = self.world, await self.status()
        await asyncio.gather(*(host.stop() for host in world.hosts))
        if self.faults == ["restart"] and before is not None and before.verdict == "SAFE":
            _, index, _ = world.restore(SimDisk(), world.hosts[0].config)
            assert index >= max((index for _, index in world.acknowledged), default=0), "the tail is missing"
        await asyncio.gather(*(host.boot() for host in world.hosts))

    async def disaster(self):
        """All disks are lost, if the repository can restore this cluster at all."""
        world, first, disk = self.world, self.world.hosts[0], SimDisk()
        if (leader := world.leader()) is None or self.needs_operator:
            return
        try:
            timeline, index, keys = world.restore(disk, first.config)
        except (NeumannError, OSError):
            return
        if timeline == str(leader.node.replica.identity.timeline):
            assert not world.wrong_rows(index, keys)
        for host in world.hosts:
            host.crash(loses_power=True)
            host.replace_disk()
        first.disk = disk
        world.rebase(keys)
        world.note("restored", timeline, index)
        await asyncio.gather(*(host.boot() for host in world.hosts))

    async def copy(self):
        """A copy of a single node's disk runs with the same configuration."""
        [host, *others] = self.world.hosts
        if not others:
            disk = host.disk.fork().kill()
            await self.sleep(0, 3)
            await self._run_other(host.config, disk)

    async def staging(self):
        """A restored copy runs with the same `protect`."""
        config, disk = self.world.config("s", {}), SimDisk()
        with contextlib.suppress(NeumannError, OSError):
            self.world.restore(disk, config)
            await self._run_other(config, disk)

    async def _run_other(self, config, disk):
        world, self.needs_operator = self.world, True
        other = Host(world, Network(world.loop, Random(self.random.getrandbits(64)), Trace()), config)
        other.name, other.disk = "other", disk
        await other.boot()
        for _ in range(self.random.randint(1, 25)):
            await world.write(other)
            await asyncio.sleep(0.2)
        if self.random.random() < 0.5:
            await other.stop()
        else:
            other.crash(loses_power=False)

    async def months(self):
        """All machines are suspended for days, again and again."""
        for _ in range(self.random.randint(2, 8)):
            self.suspend(self.random.choice((1, 3, 10, 40)))
            await self.sleep(2, 7)

    def suspend(self, days):
        self.world.clock.skew_ns += days * DAY_S * 10**9
        self.world.clock.slept_ns += days * DAY_S * 10**9
        self.world.counts["days"] += days


def _is_old_part(key, window):
    """Whether this is a leftover part from before the window."""
    parsed = names.parse_part(key.rpartition("/")[2])
    return parsed is not None and (str(parsed[0]) != window.timeline or parsed[1] <= window.first_index)


def new_key_file(directory):
    create_key_file(f"{directory}/key")
    return f"{directory}/key"


def simulate(
    seed,
    key_file="",
    faults=None,
    kind=Scenario,
    *,
    with_merges=False,
    with_bandwidth=False,
    with_mounts=False,
):
    """Run one seed and return its World. An AssertionError has the last events as a note.

    `with_merges`, `with_bandwidth` and `with_mounts` are for runs that rely neither on the events of a
    certain seed nor on long-lived files."""
    with SimLoop() as loop:
        scenario = kind(loop, seed, key_file, faults)
        if with_bandwidth:
            scenario.draw_bandwidth(Random(f"{seed}/bandwidth"))
        work = scenario.run_with_merges(seed) if with_merges else scenario.run()
        try:
            loop.run(scenario.run_on_mount(work, Random(f"{seed}/mount")) if with_mounts else work)
        except Exception as error:
            world = scenario.world
            error.add_note("\n".join(list(world.trace.lines)[-25:]))
            error.add_note(f"seed {seed}: {scenario.faults}, {len(world.hosts)} nodes, {world.capabilities}")
            raise
        return scenario.world
