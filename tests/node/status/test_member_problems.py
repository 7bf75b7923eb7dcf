"""The leader's verdict (SAFE or DEGRADED) covers the files of every member, not only its own.

`table_files` lists a node's table files, `flip` changes a bit in a file, and `run_scrub` runs a node's check
of its files and returns the result.
"""

import asyncio

import pytest

from neumann.node.status import verdict as status_verdict
from tests.node.replica.corrupting import run_scrub, table_files
from tests.support.bits import flip
from tests.support.nodes import cluster, leads, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


def leader_of(running):
    return next((member.node for member in running if leads(member.node)), None)


async def until_verdict(running, verdict, step="", subject=""):
    """Wait for this verdict of the leader, and for a problem of the kind `step` that mentions `subject`."""

    def holds():
        leader = leader_of(running)
        if leader is None:
            return False
        report = status_verdict.verdict(leader.replica, None)
        if report.verdict != verdict:
            return False
        return not step or any(
            problem.step == step and subject in problem.cause for problem in report.problems
        )

    await until(holds, f"the verdict is {verdict} {step} {subject}")


async def test_a_stalled_flush_and_unrepaired_corruption_of_a_follower(tmp_path, monkeypatch):
    monkeypatch.setattr("neumann.node.status.verdict._STALLED_FLUSH_S", 0.1)
    async with cluster(tmp_path) as running:
        leader = leader_of(running)
        follower = next(member.node for member in running if member.node is not leader)
        follower_id = follower.config.node.id

        # The follower's background jobs hang, so it cannot flush its rows for the snapshot.
        released = asyncio.Event()
        run = follower.env.jobs.run

        async def run_late(*job, **options):
            await released.wait()
            return await run(*job, **options)

        monkeypatch.setattr(follower.env.jobs, "run", run_late)
        await write_rows(leader, range(50), {"text": "x" * 50})
        await leader.snapshot()
        await until_verdict(running, "DEGRADED", "flush", follower_id)

        released.set()
        await until(
            lambda: not any(member.node.replica.snapshots.is_busy for member in running), "all have flushed"
        )
        await until_verdict(running, "SAFE")

        # The same table is corrupt on all nodes, so the follower cannot repair its copy.
        paths = [path for member in running for path in table_files(tmp_path, member.node.config.node.id)]
        for path in paths:
            flip(path, 100)
        assert (await run_scrub(follower))["unrepaired"]
        await until_verdict(running, "DEGRADED", "corruption", str(table_files(tmp_path, follower_id)[0]))

        # The leader shows the follower's remedy, whose `rejoin` must not be taken for its own.
        problems = status_verdict.verdict(leader_of(running).replica, None).problems
        [problem] = [one for one in problems if follower_id in one.cause]
        assert problem.remedy.startswith(follower_id)

        # Flipping the bits back repairs it.
        for path in paths:
            flip(path, 100)
        await run_scrub(follower)
        await until_verdict(running, "SAFE")
