"""As `queue`, with 16 worker processes."""

from __future__ import annotations

from bench.harness.measured import Measured
from bench.harness.stage import Stage
from bench.harness.workers import with_workers
from bench.queue import one_job


def measure(stage: Stage) -> Measured:
    return with_workers(stage, "queue_16", 16, "queue", one_job, processes=16)
