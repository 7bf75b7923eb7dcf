"""The counts of queued jobs that /metrics exports. A scrape starts a count, whose result is cached.

A job is a row of the table DUE, with the key (queue, due time in ns, job id). It is "delayed" until that
time, and then "waiting". The tests run on one simulated node, so sleeps take virtual time.
"""

import asyncio

import pytest

from neumann.format.command import PUT, encode_batch, encode_delete, pack_value
from neumann.format.job_rows import DUE, timer_key
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key
from neumann.node.reads import job_counter
from neumann.node.reads.job_counter import EXPORTED_QUEUES_MAX
from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration


def on_one_node(scenario):
    async def script():
        process, node = (await form(world)).running
        await process.call(scenario(node))

    with World("job counts", node_count=1) as world:
        world.loop.run(script())


async def add_jobs(node, *keys):
    await node.write(encode_batch([(PUT, DUE, row_key, None, pack_value({})) for row_key in keys]))


async def scrape(node):
    """Let a minute pass, scrape from several clients at once, and wait for the count."""
    await asyncio.sleep(60)
    await asyncio.gather(*(node.jobs.refresh() for _ in range(16)))
    await asyncio.sleep(5)
    return node.gauges()


def test_the_counts_follow_the_clock_and_the_rows():
    async def scenario(node):
        # One job is due in two minutes. The timer beside it is not a job.
        job = key("mail", node.env.clock.wall_ns() + 120 * NS_PER_S, "a")
        await add_jobs(node, job, timer_key("mail", 1, "b"))
        await asyncio.sleep(30)
        assert node.gauges()["jobs_counted_timestamp_seconds"] == 0, "only a scrape starts a count"

        # Each scrape takes 65 s, so the job becomes due between the first two.
        jobs = (await scrape(node))["jobs"]
        assert jobs["mail", "delayed"] == 1
        assert sum(jobs.values()) == 1
        jobs = (await scrape(node))["jobs"]
        assert jobs["mail", "waiting"] == 1
        assert sum(jobs.values()) == 1
        # At the next count it has waited for about 30 + 2 * 65 + 60 - 120 seconds.
        assert 90 < (await scrape(node))["jobs_oldest_waiting_seconds"]["mail"] < 110

        await node.write(encode_delete(DUE, job))
        assert (await scrape(node))["jobs_oldest_waiting_seconds"] == {"mail": 0}

    on_one_node(scenario)


def test_of_too_many_queues_those_with_the_oldest_jobs_are_exported():
    async def scenario(node):
        # There is one queue too many. "z" sorts last, but has the oldest job.
        await add_jobs(node, key("z", 1, "a"), *(key(f"q{n}", 2, "a") for n in range(EXPORTED_QUEUES_MAX)))
        await node.snapshot()

        gauges = await scrape(node)
        assert gauges["jobs"]["z", "waiting"] == 1
        assert sum(gauges["jobs"].values()) == EXPORTED_QUEUES_MAX
        assert gauges["jobs_omitted_queues"] == 1

    on_one_node(scenario)


def test_the_counts_of_another_timeline_are_not_exported(monkeypatch):
    """Bug: after a rejoin, a discarded queue stayed in the metrics until the next count had ended."""

    async def never_ending(*arguments):
        await asyncio.Event().wait()

    async def scenario(node):
        await add_jobs(node, key("mail", 1, "a"))
        with monkeypatch.context() as patch:
            patch.setattr(job_counter, "_position", lambda replica: job_counter._Position("ended", 1))
            assert (await scrape(node))["jobs"]

        monkeypatch.setattr(node.jobs, "_read", never_ending)
        assert not (await scrape(node))["jobs"]

    on_one_node(scenario)


def test_a_failed_count_exports_no_numbers_and_is_repeated():
    async def scenario(node):
        await add_jobs(node, key("mail", 1, "a"))
        assert (await scrape(node))["jobs"]

        # A row with an invalid key makes the count fail.
        await add_jobs(node, "not a job")
        gauges = await scrape(node)
        assert not gauges["jobs"]
        assert gauges["jobs_counted_timestamp_seconds"] == 0

        await node.write(encode_delete(DUE, "not a job"))
        assert (await scrape(node))["jobs"]["mail", "waiting"] == 1

    on_one_node(scenario)
