"""Jobs a second that worker processes drain from a shared store, beside huey's synced SqliteHuey."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import neumann.sync
from bench.harness import draining
from bench.harness.draining import QUEUE, VALUE, Drained
from bench.harness.measured import Measured, tell
from bench.harness.processes import Together, in_processes
from bench.harness.stage import OURS, THEIRS, Stage

_JOBS = 1000
_JOBS_QUICK = 500
_BATCH_JOBS = 100
_MEANINGS = {
    "processes_16_ratio": "16 processes over one",
    "work_16_ratio": "work(concurrency=16) over one take loop",
    "huey_1_ratio": "against huey, one process",
    "huey_16_ratio": "against huey, 16 processes",
    "huey_work_ratio": "against huey's better rate, work(concurrency=16)",
}


def measure(stage: Stage) -> Measured:
    """huey deletes a job when it hands it out. That takes one commit, and loses the job of a dead worker."""
    jobs = _JOBS_QUICK if stage.quick else _JOBS
    rounds = []
    for number in range(1, stage.rounds + 1):
        root = stage.root / f"queue_shared_{number}"
        root.mkdir()
        one = {side: (_ours if side == OURS else _theirs)(root / side, jobs) for side in stage.sides}
        if one.keys() == {OURS, THEIRS}:
            for count in (1, 16):
                figure = f"processes_{count}_per_s"
                one[OURS][f"huey_{count}_ratio"] = one[OURS][figure] / one[THEIRS][figure]
            one[OURS]["huey_work_ratio"] = one[OURS]["work_16_per_s"] / max(one[THEIRS].values())
        tell("queue_shared", number, stage.rounds, one)
        rounds.append(one)
    return Measured.of_ratios("queue_shared", _MEANINGS, rounds, "huey")


def _ours(directory: Path, jobs: int) -> dict[str, float]:
    workloads = (
        ("processes_1", 1, partial(draining.with_take, directory)),
        ("processes_16", 16, partial(draining.with_take, directory)),
        ("work_16", 1, partial(draining.with_work, directory, jobs, 16)),
    )
    figures = {}
    with neumann.sync.open(directory, shared=True, timeout_s=60) as db:
        for name, processes, worker in workloads:
            for _ in range(jobs // _BATCH_JOBS):
                db.transact(lambda tx: [tx.queue(QUEUE).put(VALUE) for _ in range(_BATCH_JOBS)])
            before = db.index()
            figures[f"{name}_per_s"] = _rate(processes, worker, jobs)
            figures[f"{name}_entries_per_job"] = (db.index() - before) / jobs
    for name in ("processes_16", "work_16"):
        figures[f"{name}_ratio"] = figures[f"{name}_per_s"] / figures["processes_1_per_s"]
    return figures


def _theirs(path: Path, jobs: int) -> dict[str, float]:
    huey, add = draining.open_huey(path)
    figures = {}
    for processes in (1, 16):
        for _ in range(jobs):
            add(VALUE)
        figures[f"processes_{processes}_per_s"] = _rate(processes, partial(draining.with_huey, path), jobs)
    huey.storage.close()
    return figures


def _rate(processes: int, worker: Callable[[Together], Drained], jobs: int) -> float:
    workers = in_processes(processes, worker)
    finished_s = [time_s for one in workers for time_s in one.finished_s]
    assert len(finished_s) == jobs, f"{len(finished_s)} of {jobs} jobs were done"
    return jobs / (max(finished_s) - min(one.begun_s for one in workers))
