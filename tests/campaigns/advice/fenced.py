"""The operator stops the cluster, restores one node, and starts all three, but forgets `rejoin`.

With some seeds, it is forgotten on only one of the others, which then has no leader. The restored node must
lead the operator to the old ones, whose advice must end in one cluster with every row.
"""

from __future__ import annotations

import asyncio
import time

from tests.campaigns.advice.real import RealDeadEnd, lasting
from tests.campaigns.advice.rules import faults_beside_fenced
from tests.campaigns.advice.simulated import LIMIT_S, DeadEnd, Outcome
from tests.campaigns.advice.steps import Step
from tests.campaigns.advice.stray import NODES

DOWNTIME_S = 2.0
REJOIN = Step("type", (), "rejoin")


def _restore(repo: str, data_dir: object) -> Step:
    """Begin a new timeline that has all of this node's log."""
    restore = f"restore --repo {repo} --until latest --include-tail {data_dir}/raft/wal"
    return Step("type", (), restore if repo else "init-cluster --bootstrap --new-timeline")


class Fenced(DeadEnd):
    """The scene in the simulation."""

    async def _script(self) -> Outcome:
        world = self.world
        self.fates = dict.fromkeys(NODES, "whole")
        await self._start_all("whole")
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
        await self._write(self.random.randrange(5, 30))
        await asyncio.sleep(3.0)  # so that all have the rows, and the archive has begun
        restored, *old = self.random.sample(world.machines, 3)
        for machine in world.machines:
            machine.crash(loses_power=False)
        await asyncio.sleep(DOWNTIME_S)
        assert not await self._do(_restore(restored.config.backup.repo, "/data"), restored), self.story
        if self.random.random() < 0.3:
            assert not await self._do(REJOIN, old.pop()), self.story
        await self._start_all("whole")
        await asyncio.sleep(8.0)
        self.misleading += faults_beside_fenced(self._remedies(restored), [one.name for one in old])

        serves = await self._follow(at_once=False)
        missing = len(self.written.keys() - await self._rows()) if serves else 0
        return self._outcome(serves, missing, given_up=missing)


class RealFenced(RealDeadEnd):
    """The scene on real servers."""

    def run(self) -> Outcome:
        self.fates = dict.fromkeys(NODES, "whole")
        repo = str(self.sections.get("backup", {}).get("repo", ""))
        with self.cluster as cluster:
            cluster.start("--bootstrap")
            cluster.wait_voters(3)
            self._put(self.random.randrange(5, 30))
            if repo:
                cluster.wait_for(lambda status: status.get("archive", {}).get("through"), "an archive")
            restored = cluster.leader()
            old = [member for member in cluster.members if member is not restored]
            cluster.stop()
            time.sleep(DOWNTIME_S)
            self._do(_restore(repo, restored.data), restored)
            if self.random.random() < 0.3:
                self._do(REJOIN, old.pop())
            for member in cluster.members:
                member.start("--bootstrap")
            for member in cluster.members:
                member.wait_live()
            fenced = [member.id for member in old]
            self.misleading += lasting(lambda: faults_beside_fenced(self._remedies(restored), fenced))

            serves = self._follow()
            missing = len(self.written.keys() - self._rows()) if serves else 0
            return self._outcome(serves, missing, given_up=missing)
