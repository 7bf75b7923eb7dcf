"""Jobs a second that one worker adds, takes and finishes: `db.queue` beside the same steps on etcd in Go.

The clusters are those of cluster_loads.py, and harness/workers.py runs the worker. The comparison favors
etcd: its workers share one lease, take any of the oldest jobs, and never look for the jobs of dead workers.
"""

import neumann
from bench.harness.measured import Measured
from bench.harness.stage import Stage
from bench.harness.workers import with_workers


def measure(stage: Stage) -> Measured:
    """The queue in etcd's recipes loses the job of a dead worker, so loadgen/etcd.go has one with leases."""
    return with_workers(stage, "queue", 1, "queue", one_job)


async def one_job(db: neumann.Store) -> None:
    queue = db.queue("bench")
    await queue.put("v" * 100)
    async with queue.take(wait_s=60):
        pass
