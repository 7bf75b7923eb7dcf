"""Dead ends of three whole nodes in the simulation (tests/sim), and the person who follows the
advice.

The nodes take writes. Then disks are lost, damaged or swapped, machines stay away or get other addresses, and
a restore, an `init-cluster` or a `rejoin` is cut off halfway. Somebody types the remedy of any node that does
not serve: one line after the other, those of all nodes at once, or an old line again an hour later. Machines
that were away return, also those that were given up. In the end one timeline is served. Missing are only
writes that no remaining disk and no archive had, or that a node has counted before it gave them up.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import shlex
from dataclasses import replace
from random import Random
from typing import NamedTuple

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.targets import parse_target
from neumann.backup.data_directory import swap
from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.config import BackupConfig, Config
from neumann.env import Env
from neumann.errors import Corrupt, InUse, NeumannError
from neumann.format.command import encode_put, pack_value
from neumann.node.discovery.stopped_node import remedy_elsewhere
from neumann.node.lifecycle import readiness
from neumann.node.lifecycle.rejoin_offline import request_consent_offline
from neumann.node.status.verdict import verdict
from neumann.storage.store.manifests import load_newest
from tests.campaigns.advice.rules import needless_starts
from tests.campaigns.advice.steps import Step, steps
from tests.sim.disk import SimCrash
from tests.sim.loop import ProcessDied
from tests.sim.machine import SHARED_ROOT, Machine
from tests.sim.rot import log_spots
from tests.sim.settings import ARCHIVE, make_config
from tests.sim.world import World
from tests.support.restores import RestoreOptions, plan_restore, restore

FATES = {
    "whole": 6,
    "off": 3,  # somebody has to start it
    "away": 2,  # it returns later
    "given up": 2,  # so does this one, but everybody took it for lost
    "lost": 3,
    "wiped": 5,
    "without raft/": 2,
    "damaged": 4,
    "half done": 4,
}
"""What becomes of a machine, and how often. It is back at once, if nothing else is said."""
DAMAGE = ("vote", "identity", "manifest", "table", "segment")
MOVES = ("nobody", "nobody", "nobody", "one", "all")
MANNERS = ("one by one", "one by one", "all at once", "late")
LIMIT_S = 30.0
LATE_S = 30.0
"""An hour costs the simulation minutes. What matters is that the facts have changed meanwhile."""
ROUNDS_MAX = 20
_OPERATIONS_AHEAD_MAX = 90
_COUNTED = re.compile(r"(\d+) entr(?:y|ies) after index (\d+)")


class Outcome(NamedTuple):
    """`serves`: whether the advice led to a cluster that serves. `refused`: remedies that were refused.
    `missing`: rows that went without notice. `why`: of a cluster that does not serve. `lost_quorum`: a
    `rejoin` gave up a state that the cluster needed. `misleading`: remedies that break rules.py."""

    serves: bool
    refused: tuple[str, ...]
    missing: int
    given_up: int
    why: str
    story: str
    lost_quorum: bool = False
    misleading: tuple[str, ...] = ()

    @property
    def is_good(self) -> bool:
        return self.serves and not (self.refused or self.missing or self.lost_quorum or self.misleading)


class DeadEnd:
    """One cluster, its disaster, and the person who follows the advice."""

    def __init__(self, seed: int) -> None:
        self.world = World(f"advice/{seed}", configure=_configure)
        self.world.network.sniffers.clear()  # these checkers know nothing of what follows
        self.random = self.world.random("advice")
        self.machines = {machine.name: machine for machine in self.world.machines}
        self.fates: dict[str, str] = {}
        self.written: dict[str, int] = {}
        self.counted: list[range] = []
        self.refusals: dict[str, NeumannError] = {}
        self.refused: list[str] = []
        self.misleading: list[str] = []
        self.story: list[str] = []

    def run(self) -> Outcome:
        """From the first start to the end."""
        reader = logging.Handler(logging.INFO)
        reader.emit = lambda record: self._read_counts(record.getMessage())  # type: ignore[method-assign]
        with self.world:
            logging.getLogger("neumann").addHandler(reader)
            try:
                return self.world.loop.run(self._script())
            finally:
                logging.getLogger("neumann").removeHandler(reader)

    async def _script(self) -> Outcome:
        random, world = self.random, self.world
        for machine in self.machines.values():
            await self._start(machine)
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
        await self._write(random.randrange(20, 80))
        process, node = world.leading().running
        await process.call(node.snapshot())
        await asyncio.sleep(2.0)  # so that all have it
        if random.random() < 0.5:  # one log ends early
            early = random.choice([m for m in world.machines if m is not world.leading()])
            early.crash(loses_power=False)
            await self._write(random.randrange(1, 30))
        kept = await self._strike()
        manner = random.choice(MANNERS)
        self.story.append(f"typed {manner}")
        await self._start_all("whole", "wiped", "without raft/", "damaged", "half done")
        late = [] if manner != "late" else await self._read()
        since = await self._write_more() if await self._follow(at_once=manner == "all at once") else {}
        await self._start_all("off", "away", "given up", "lost")
        for machine, line in late:
            await asyncio.sleep(self.random.choice((0.0, 1.0, LATE_S)))
            self.story.append(f"much later, {machine.name}: {line}")
            await self._type(line, machine, is_late=True)
        serves = await self._follow(at_once=manner == "all at once")
        there = await self._rows() if serves else set()
        missing = [
            key for key, index in self.written.items() if key not in there and self._counts(index, kept)
        ]
        missing += [key for key, index in since.items() if key not in there and self._counts(index, index)]
        if not serves:
            return self._outcome(serves, missing=0, given_up=0)
        return self._outcome(serves, len(missing), given_up=len(self.written.keys() - there))

    def _outcome(self, serves: bool, missing: int, given_up: int, *, lost_quorum: bool = False) -> Outcome:
        refused, misleading = tuple(dict.fromkeys(self.refused)), tuple(dict.fromkeys(self.misleading))
        why, story = "" if serves else self._why(), "\n".join(self.story)
        return Outcome(serves, refused, missing, given_up, why, story, lost_quorum, misleading)

    def _counts(self, index: int, kept: int) -> bool:
        return index <= kept and not any(index in counted for counted in self.counted)

    def _why(self) -> str:
        said = self._waiting()
        return f"{said[0][1]}" if said else "it does not come to one timeline"

    # --- before ----------------------------------------------------------------------------------

    async def _write(self, count: int) -> None:
        for _ in range(count):
            key = f"k{len(self.written)}"
            process, node = self.world.leading().running
            index, _ = await process.call(node.write(encode_put("t", key, pack_value(1))))
            self.written[key] = index
            if self.random.random() < 0.03:
                await process.call(node.snapshot())

    async def _write_more(self) -> dict[str, int]:
        """What clients write as soon as it serves again, with the indexes."""
        written = {}
        for key in [f"since{number}" for number in range(self.random.randrange(1, 9))]:
            process, node = self.world.leading().running
            written[key], _ = await process.call(node.write(encode_put("t", key, pack_value(1))))
        return written

    async def _strike(self) -> int:
        """Let it happen. Returns the index up to which nothing may go without notice."""
        random = self.random
        while not {"whole", "without raft/", "damaged", "half done"}.intersection(self.fates.values()):
            self.fates = {n: random.choices([*FATES], [*FATES.values()])[0] for n in self.machines}
        for machine in self.machines.values():
            if machine.is_up:
                machine.crash(loses_power=random.random() < 0.5)
            if machine.disk.is_dead:
                machine.disk = machine.disk.crash(random)
        kept = {name: self._fate(self.machines[name], fate) for name, fate in self.fates.items()}
        if self.world.is_archived:
            catalog = Catalog(self.world.shared, ARCHIVE)
            ends = [catalog.scan(segment, bodies=False).last.index for segment in catalog.files]
            kept["the archive"] = max(ends, default=0)
        self._move(random.choice(MOVES))
        self.story.append(f"{self.fates}; left: {kept}, committed: {max(self.written.values())}")
        for name, fate in self.fates.items():
            if fate == "half done":
                await self._half(self.machines[name])
        return max(kept.values())

    def _fate(self, machine: Machine, fate: str) -> int:
        """Returns the last entry of which that disk has everything up to it."""
        disk, paths = machine.disk, machine.paths
        if fate in ("wiped", "lost"):
            machine.replace_disk()
            return 0
        manifest = load_newest(disk, paths.store)
        assert manifest is not None
        if fate == "without raft/":
            disk.remove_tree(paths.raft)
            return manifest.point.index
        catalog = Catalog(disk, paths.wal)
        last = catalog.scan(catalog.segments(manifest.history.timeline)[-1], bodies=False).last.index
        return last if fate != "damaged" or self._corruption(machine) else 0

    def _corruption(self, machine: Machine) -> bool:
        """Let bits rot there. Returns whether all of its entries can be read all the same."""
        random, disk, paths = self.random, machine.disk, machine.paths
        kind = random.choice(DAMAGE)
        spots = [(f"{paths.store}/{n}", 0, 200) for n in disk.list(paths.store) if n.endswith(f".{kind}")]
        if kind == "vote":
            spots = [(paths.vote, 16, 24), (paths.vote, 4112, 4120)]
        elif kind == "identity":
            spots = [(paths.identity, 16, 24)]
        elif kind == "manifest":
            spots.sort(key=lambda spot: int(spot[0].rpartition("/")[2].partition("-")[0]))
        elif kind == "segment":
            spots = [spot for spot in log_spots(machine) if spot[1] < spot[2]]
        for path, first, end in spots if kind == "vote" else spots[-1:]:
            offset = random.randrange(first, min(end, disk.stat(path).size_bytes))
            machine.disk.flip(path, offset, random.randrange(8))
            self.story.append(f"{machine.name}: damaged {path} at {offset}")
        return kind not in ("table", "segment") or not spots

    async def _half(self, machine: Machine) -> None:
        """While all are down, somebody begins a procedure there, and the power fails."""
        commands = ["rejoin", "init-cluster --bootstrap --new-timeline"]
        if self.world.is_archived:
            commands.append(f"restore --repo {SHARED_ROOT} --until latest --include-tail /data/raft/wal")
        words = self.random.choice(commands)
        process = machine.power_on()
        count = self.random.randrange(1, _OPERATIONS_AHEAD_MAX)
        machine.crash_at_operation(count)
        self.story.append(f"$ {words}   (on {machine.name}, cut off at its change {count})")
        try:
            self.story.append(await self._command(words, machine.env(process), machine.config))
        except (SimCrash, ProcessDied, NeumannError) as error:
            self.story.append(f"{type(error).__name__}: {error}")
        machine.exit()
        machine.disk = machine.disk.crash(self.random)

    def _move(self, who: str) -> None:
        """Give one machine or all another address. Only its own configuration has to say so."""
        moved = {"nobody": [], "one": [self.random.choice([*self.machines])], "all": [*self.machines]}[who]
        peers = {n: f"{n}:7979" if n in moved else m.address for n, m in self.machines.items()}
        for name in moved:
            machine = self.machines[name]
            own = replace(machine.config.node, listen=peers[name], advertise=peers[name], peers=peers)
            machine.config, machine.address = replace(machine.config, node=own), peers[name]
        if moved:
            self.story.append(f"moved: {', '.join(moved)}")

    async def _start_all(self, *fates: str) -> None:
        """Start the machines with these fates, in any order."""
        for name in self.random.sample(sorted(self.machines), 3):
            machine = self.machines[name]
            if self.fates[name] in fates and not machine.is_up:
                self.story.append(f"{name} starts")
                await self._start(machine)
            if self.fates[name] in fates:
                self.fates[name] = "whole"

    async def _start(self, machine: Machine) -> None:
        self.refusals.pop(machine.name, None)
        while machine.is_up and machine.node is None:  # a command runs there
            await asyncio.sleep(0.5)
        if machine.is_up:
            return
        machine.power_on()
        try:
            await machine.start()
        except ProcessDied:
            pass
        except NeumannError as error:
            self.refusals[machine.name] = error
            machine.exit()

    # --- the person ------------------------------------------------------------------------------

    def _waiting(self) -> list[tuple[Machine, str, str]]:
        """The machines that do not serve, with the reason and the remedy that they give."""
        found = []
        for name, machine in self.machines.items():
            if machine.node is not None:
                serves, reason, remedy = machine.node.serving()
                if not serves:
                    found.append((machine, reason, remedy))
            elif name in self.refusals:
                found.append((machine, self.refusals[name].message, self.refusals[name].remedy))
        return found

    def _remedies(self, machine: Machine) -> list[str]:
        """The remedies in the health, the readiness and the status of a running node."""
        _, node = machine.running
        _, _, of_health = node.serving()
        unready = readiness.problem(node.host, is_embedded=False)
        problems = verdict(node.replica, None).problems if node.replica is not None else ()
        return [of_health, unready.remedy if unready else "", *(problem.remedy for problem in problems)]

    def _check_remedies(self) -> None:
        """No node has started for some seconds, so each has probed the others since."""
        up = [m for m in self.machines.values() if m.node is not None and not m.node.failed.done()]
        for machine in up:
            _, node = machine.running
            running = [one.name for one in up if machine.config.node.peers.get(one.name) == one.address]
            voters = node.replica.raft.voters if node.replica is not None else ()
            self.misleading += needless_starts(
                self._remedies(machine), running, self.machines.keys() - voters
            )

    async def _restart_failed(self) -> None:
        """As systemd does it."""
        for machine in self.machines.values():
            if machine.node is not None and machine.node.failed.done():
                self.story.append(f"{machine.name} ended: {machine.node.failed.result()}")
                machine.exit()
                await self._start(machine)

    async def _follow(self, *, at_once: bool) -> bool:
        """Type what is said until all that is up serves, and has one leader."""
        for _ in range(ROUNDS_MAX):
            await asyncio.sleep(self.random.uniform(3.0, 8.0))
            self._check_remedies()
            await self._restart_failed()
            if not (waiting := self._waiting()) and self._is_one():
                return True
            if not at_once:
                waiting = [self.random.choice(waiting)] if waiting else []
            for machine, reason, remedy in waiting:
                if (told := f"{machine.name}: {reason}; {remedy}") not in self.story[-2:]:
                    self.story.append(told)
                self._read_counts(f"{reason}; {remedy}")
            await asyncio.gather(*(self._type(remedy, m, is_late=at_once) for m, _, remedy in waiting))
        return False

    async def _read(self) -> list[tuple[Machine, str]]:
        """What is said now, and typed much later."""
        await asyncio.sleep(self.random.uniform(3.0, 8.0))
        return [(machine, remedy) for machine, _, remedy in self._waiting()][:1]

    def _read_counts(self, said: str) -> None:
        for found in _COUNTED.finditer(said):
            count, after = int(found[1]), int(found[2])
            self.counted.append(range(after + 1, after + count + 1))

    def _is_one(self) -> bool:
        replicas = [m.node.replica for m in self.machines.values() if m.is_up and m.node is not None]
        return len({r.manifest.history.timeline for r in replicas if r is not None}) == 1

    def _holds(self, condition: str) -> bool:
        """What the person knows of a condition."""
        if (lost := re.fullmatch(r"if (.*) (?:is|are) permanently lost", condition)) is not None:
            return all(self.fates[name] in ("lost", "given up") for name in lost[1].split(", "))
        return condition == "to accept it"

    async def _type(self, line: str, machine: Machine, *, is_late: bool, is_second: bool = False) -> bool:
        """Type a line. With `is_late` others may have changed the facts: then a refusal is right. Returns
        whether nothing was refused. What a refusal says is typed too; then only its result counts."""
        is_good = True
        for step in steps(line, machine.name, self._holds):
            if is_late:
                await asyncio.sleep(self.random.uniform(0.0, 2.0))
            for name in step.nodes:
                if step.action == "type" and not is_good:
                    continue
                error = await self._do(step, self.machines[name])
                if error is None:
                    continue
                instead = _instead(step.words, error)
                is_good = not is_second and any(steps(instead, name, self._holds))
                is_good = is_good and await self._type(
                    instead, self.machines[name], is_late=is_late, is_second=True
                )
                if not (is_good or is_late or is_second):
                    self.refused.append(f"{step.words}: {error}")
            if step.action == "start" and step.words:
                await self._correct(machine, dict(zip(step.nodes, step.words.split(), strict=True)))
        return is_good

    async def _correct(self, machine: Machine, dialled: dict[str, str]) -> None:
        """Put the right addresses into `peers` there, if it dials others where they are not."""
        right = {
            n: m.address
            for n, m in self.machines.items()
            if m.is_up and dialled.get(n, m.address) != m.address
        }
        if right:
            own = machine.config.node
            machine.config = replace(machine.config, node=replace(own, peers={**own.peers, **right}))
            self.story.append(f"{machine.name}: `peers` corrected: {right}")
            if machine.node is not None:
                await machine.stop()
            await self._start(machine)

    async def _do(self, step: Step, machine: Machine) -> NeumannError | None:
        """One step. Returns why it was refused."""
        if self.fates[machine.name] in ("lost", "away", "given up"):
            return None
        if step.action == "stop" and machine.node is not None:
            with contextlib.suppress(ProcessDied):  # somebody else stops it too
                await machine.stop()
        elif step.action == "start":
            await self._start(machine)
        elif step.action == "type":
            self.story.append(f"$ {step.words}   (on {machine.name})")
            try:
                self.story.append(await self._typed(step.words, machine))
            except NeumannError as error:
                self.story.append(f"REFUSED: {error}")
                return error
            except (asyncio.CancelledError, ProcessDied):
                self.story.append("broken off: somebody stopped that node")
        return None

    async def _typed(self, words: str, machine: Machine) -> str:
        if words == "rejoin" and machine.node is not None:
            process, node = machine.running
            return f"{await process.call(node.rejoin())}"
        if words.startswith("member-") and machine.node is not None:
            action, _, member = words.partition(" ")
            process, node = machine.running
            change = (
                node.member_add(*member.split("=")) if action == "member-add" else node.member_remove(member)
            )
            return f"{(await process.call(change))['members']}"
        if machine.is_up:
            raise InUse(f"{machine.name} runs")
        process = machine.power_on()
        try:
            said = await process.call(self._command(words, machine.env(process), machine.config))
        finally:
            machine.exit()
        if machine.name in self.refusals:  # its server had ended, and is started again
            await self._start(machine)
        return said

    async def _command(self, words: str, env: Env, config: Config) -> str:
        """Does what neumann/cli does with these words."""
        action, *options = shlex.split(words)
        own, given = config.node, dict(zip(options, [*options[1:], ""], strict=False))
        peers = {peer: at for peer, at in own.peers.items() if peer != own.id}
        match action:
            case "aside-return":
                return swap.return_aside(env.disk, own.data_dir, options[0], env.clock.wall_ns())
            case "rejoin":
                await request_consent_offline(env, config)
                return swap.rejoin(env.disk, own.data_dir, env.clock.wall_ns())
            case "init-cluster":
                begin = InitRequest(
                    own.data_dir,
                    own.id,
                    own.advertise,
                    peers,
                    config.store.block_bytes,
                    config.wal.segment_bytes_max,
                    snapshot_id=given.get("--snapshot", ""),
                    new_timeline="--new-timeline" in given,
                    if_log_end=_number(given.get("--if-log-end")),
                )
                try:
                    return (await init_cluster(env, begin)).text
                except Corrupt as error:
                    error.remedy = await remedy_elsewhere(env, config) or error.remedy
                    raise
            case "restore":
                request = RestoreOptions(
                    parse_target(given.get("--until"), _number(given.get("--until-index"))),
                    own.data_dir,
                    own.id,
                    own.advertise,
                    peers=peers,
                    repo=given["--repo"],
                    include_tail=given.get("--include-tail", ""),
                    if_log_end=_number(given.get("--if-log-end")),
                    block_bytes=config.store.block_bytes,
                    segment_bytes=config.wal.segment_bytes_max,
                )
                plan = plan_restore(env, request)
                done = await restore(env, plan)
                return f"restored to {done.restored.reached_index}, {done.restored.rows} rows; {plan.notes}"
        raise NeumannError(f"nobody can type {words!r}")

    async def _rows(self) -> set[str]:
        process, node = self.world.leading().running
        keys: set[str] = set()
        start_at = ""
        while True:
            page = await process.call(node.scan("t", start=start_at))
            keys.update(row[0] for row in page.rows)
            if not page.cursor:
                return keys
            start_at = page.cursor


def _number(text: str | None) -> int | None:
    return int(text) if text else None


def _instead(words: str, error: NeumannError) -> str:
    """What a refusal says to type."""
    if (good := re.search(r"--until-index \d+", error.remedy)) is not None:
        return f"neumann-admin {words.replace('--until latest', good[0])}"
    return error.remedy


def _configure(name: str, peers: dict[str, str], random: Random, is_archived: bool) -> Config:
    config = make_config(name, peers, random, is_archived)
    snapshot = replace(config.snapshot, publish_interval_s=0.0)
    return replace(config, snapshot=snapshot, backup=BackupConfig(SHARED_ROOT if is_archived else ""))
