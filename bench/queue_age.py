"""CPU time to poll the head of a queue, and bytes merged per job, up to 1,000,000 finished jobs."""

from __future__ import annotations

import asyncio
from statistics import mean

from bench.harness.filled import key
from bench.harness.measured import Measured, growth
from bench.harness.single import BATCH_ROWS, single
from bench.harness.stage import OURS, Stage
from neumann.client import Delete

_JOBS, _JOBS_QUICK = 1_000_000, 200_000
_CYCLE_JOBS = 5 * BATCH_ROWS
"""The cost of a poll rises and falls as the memtable fills and is flushed. So each age is the mean over five
consecutive batches, after which that pattern repeats."""


def measure(stage: Stage) -> Measured:
    """One round is enough: CPU time and bytes hardly depend on the machine's load."""
    figures = asyncio.run(_run(stage, _JOBS_QUICK if stage.quick else _JOBS))
    meaning = "CPU time of a poll at the worst age over that in a new queue"
    return Measured("queue_age", meaning, ({OURS: figures},), growth("poll_worst_cpu_ms", "poll_new_cpu_ms"))


async def _run(stage: Stage, jobs: int) -> dict[str, float]:
    """A queue of plain rows: a job leaves a row in `jobs` and a tombstone in `waiting`. Each batch is
    deleted after the next one was added. The queue is polled after each, as its workers would.

    The first poll after a batch also pays for that batch, so it is reported separately.
    """
    ages = (_CYCLE_JOBS, *range(jobs // 10, jobs + 1, jobs // 10))
    polls: dict[int, list[tuple[float, float]]] = {age: [] for age in ages}
    figures = {}
    async with single(stage.root / "queue_age") as node:
        await node.fill("waiting", range(BATCH_ROWS))
        for done in range(BATCH_ROWS, jobs + 1, BATCH_ROWS):
            await node.fill("jobs", range(done - BATCH_ROWS, done))
            await node.fill("waiting", range(done, done + BATCH_ROWS))
            await node.db.batch([Delete("waiting", key(n)) for n in range(done - BATCH_ROWS, done)])
            age = next((age for age in polls if 0 <= age - done < _CYCLE_JOBS), None)
            if age is not None:
                polls[age].append(await node.first_row_cpu_ms("waiting"))
            else:
                node.member.must_request("GET", "/kv/waiting?limit=1")
            if done in (jobs // 10, jobs):
                await node.settle()
                figures[f"merged_bytes_per_job_at_{done}"] = node.merged_bytes() / done
    for column, name in enumerate(("poll_after_batch", "poll")):
        means = [mean(poll[column] for poll in at_age) for at_age in polls.values()]
        figures |= {f"{name}_new_cpu_ms": means[0], f"{name}_worst_cpu_ms": max(means[1:])}
    return figures
