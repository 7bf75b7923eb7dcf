"""The verdict covers the files of every member, not only the leader's."""

import asyncio

import pytest

from neumann.node.status import verdict as status_verdict
from tests.node.replica.corrupting import scrubbed, tables
from tests.support.bits import flip
from tests.support.nodes import cluster, leads, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


def leader_of(running):
    return next((one.node for one in running if leads(one.node)), None)


async def until_verdict(running, verdict, step="", subject=""):
    def holds():
        leader = leader_of(running)
        now = status_verdict.verdict(leader.replica, None) if leader else None
        if now is None or now.verdict != verdict:
            return False
        return not step or any(one.step == step and subject in one.cause for one in now.problems)

    await until(holds, f"the verdict is {verdict} {step} {subject}")


async def test_a_stalled_flush_and_unrepaired_corruption_of_a_follower(tmp_path, monkeypatch):
    monkeypatch.setattr("neumann.node.status.verdict._STALLED_FLUSH_S", 0.1)
    async with cluster(tmp_path) as running:
        leader = leader_of(running)
        follower = next(one.node for one in running if one.node is not leader)
        name, released, run = follower.config.node.id, asyncio.Event(), follower.env.jobs.run

        async def run_late(*job, **options):
            await released.wait()
            return await run(*job, **options)

        monkeypatch.setattr(follower.env.jobs, "run", run_late)
        await write_rows(leader, range(50), {"text": "x" * 50})
        await leader.snapshot()
        await until_verdict(running, "DEGRADED", "flush", name)
        released.set()
        await until(
            lambda: not any(one.node.replica.snapshots.is_busy for one in running), "all have flushed"
        )
        await until_verdict(running, "SAFE")

        paths = [path for one in running for path in tables(tmp_path, one.node.config.node.id)]
        for path in paths:
            flip(path, 100)
        assert (await scrubbed(follower))["unrepaired"]
        await until_verdict(running, "DEGRADED", "corruption", str(tables(tmp_path, name)[0]))
        for path in paths:
            flip(path, 100)
        await scrubbed(follower)
        await until_verdict(running, "SAFE")
