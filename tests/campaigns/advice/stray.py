"""A machine was reinstalled, and its node has started without `peers`, as the only voter of a new cluster.

An operator runs `rejoin` on one of the two remaining members, which may alone have the last writes. Each of
them is running or stopped. They must keep their quorum, unless both were stopped, as before a restore. The
operator then empties the stray node, as the remedy for two clusters says, and follows the further advice. No
row may be missing in the end.
"""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from random import Random
from typing import NamedTuple

from neumann.config import BackupConfig, Config
from tests.campaigns.advice.real import RealDeadEnd
from tests.campaigns.advice.simulated import LIMIT_S, DeadEnd, Outcome
from tests.campaigns.advice.steps import Step
from tests.sim.machine import Machine
from tests.support.cluster import Member, StartFailed

NODES = ("n1", "n2", "n3")


class Scene(NamedTuple):
    """The operator runs `rejoin` on `leaving` while the members in `stopped` are down."""

    stray: str
    leaving: str
    other: str
    is_other_behind: bool
    stopped: tuple[str, ...]

    @classmethod
    def draw(cls, random: Random) -> Scene:
        stray, leaving, other = random.sample(NODES, 3)
        stopped = tuple(name for name in (leaving, other) if random.random() < 0.4)
        return cls(stray, leaving, other, random.random() < 0.5, stopped)

    @property
    def members(self) -> tuple[str, str]:
        return self.leaving, self.other

    @property
    def must_keep_quorum(self) -> bool:
        return self.stopped != self.members


class Stray(DeadEnd):
    """The scene in the simulation."""

    async def _script(self) -> Outcome:
        world, scene = self.world, Scene.draw(self.random)
        self.story.append(f"{scene}")
        self.fates = dict.fromkeys(NODES, "whole")
        stray, members = self.machines[scene.stray], [self.machines[name] for name in scene.members]
        await self._start_all("whole")
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
        await self._write(self.random.randrange(5, 30))
        if scene.is_other_behind:
            await self.machines[scene.other].stop()
            assert await self._serve([stray, self.machines[scene.leaving]])
            await self._write(self.random.randrange(1, 30))
        config = stray.config
        await self._reinstall(stray, _alone(config))
        for machine in members:
            await self._do(Step("stop" if machine.name in scene.stopped else "start", ()), machine)
        assert await self._serve([stray]), self._waiting()

        await self._do(Step("type", (), "rejoin"), self.machines[scene.leaving])
        await self._start_all("whole")
        lost_quorum = scene.must_keep_quorum and not await self._serve(members)

        await self._reinstall(stray, config)
        serves = await self._follow(at_once=False)
        missing = len(self.written.keys() - await self._rows()) if serves else 0
        return self._outcome(serves, missing, given_up=missing, lost_quorum=lost_quorum)

    async def _reinstall(self, machine: Machine, config: Config) -> None:
        await machine.stop()
        machine.replace_disk()
        machine.config = config
        await self._start(machine)

    async def _serve(self, machines: list[Machine]) -> bool:
        """Whether all of these come to serve. Each pause lets a node notice that its leader is gone."""
        for _ in range(10):
            await asyncio.sleep(LIMIT_S / 10)
            if all(machine.node is not None and machine.node.serving()[0] for machine in machines):
                return True
        return False


class RealStray(RealDeadEnd):
    """The scene on real servers."""

    def run(self) -> Outcome:
        cluster, scene = self.cluster, Scene.draw(self.random)
        self.story.append(f"{scene}")
        self.fates = dict.fromkeys(NODES, "whole")
        stray = cluster[scene.stray]
        with cluster:
            cluster.start("--bootstrap")
            cluster.wait_voters(3)
            self._put(self.random.randrange(5, 30))
            if scene.is_other_behind:
                cluster[scene.other].stop()
                self._put(self.random.randrange(1, 20))
            _empty(stray)
            stray.write_config({}, {"store": self.sections["store"]})
            stray.start("--bootstrap")
            for name in scene.members:
                self._do(Step("stop" if name in scene.stopped else "start", ()), cluster[name])
            for member in cluster.running():
                member.wait_live()
            stray.must_request("GET", "/health")

            ended = self._shell("neumann-admin rejoin --yes", cluster[scene.leaving])
            self.story.append(f"$ neumann-admin rejoin   (on {scene.leaving}) -> {ended}")
            for name in scene.stopped:
                cluster[name].start("--bootstrap")
            lost_quorum = scene.must_keep_quorum and not self._all_serve()

            _empty(stray)
            self._configure(stray)
            stray.start("--bootstrap")
            serves = self._follow()
            missing = len(self.written.keys() - self._rows()) if serves else 0
            return self._outcome(serves, missing, given_up=missing, lost_quorum=lost_quorum)

    def _all_serve(self) -> bool:
        try:
            self.cluster.wait_serving()
        except StartFailed as error:
            self.story.append(str(error))
            return False
        return True


def _alone(config: Config) -> Config:
    """The configuration of a fresh installation, which has neither peers nor a repository."""
    node, wal = replace(config.node, peers={}), replace(config.wal, archive_command="")
    return replace(config, node=node, wal=wal, backup=BackupConfig())


def _empty(member: Member) -> None:
    member.kill()
    shutil.rmtree(member.data)
