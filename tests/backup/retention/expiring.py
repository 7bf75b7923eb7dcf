"""Runs `expire`, and checks what can still be restored."""

from __future__ import annotations

import asyncio
import random

from neumann.backup import expire
from neumann.backup.archive.targets import parse_target
from neumann.backup.retention.policy import Keep
from neumann.env.disk import RealDisk
from tests.support.histories import SECOND, SEGMENT_BYTES, Cluster, make_env, rows_in
from tests.support.months import DAY, Months
from tests.support.restores import RestoreOptions, plan_restore, restore

HOUR = 3600 * SECOND
KEEP = Keep(2, 4, 20)


def run_expire(months: Months, at_ns: int, keep: Keep = KEEP) -> list[str]:
    """`expire --confirm` at this time."""
    repository = months.repository()
    planned = expire.expire(repository, keep, lambda: at_ns, confirm=False)
    done = expire.expire(repository, keep, lambda: at_ns, confirm=True)
    assert done == planned._replace(confirmed=True)
    return list(done.deleted)


def check_restores(months: Months, index: int, truth: Cluster | None = None) -> None:
    """A real restore to this index brings the rows that the cluster had. `truth` is the cluster on a timeline
    that a restore has left."""
    truth = truth or months.cluster
    root = months.root / f"restored-{random.random()}"
    wanted = RestoreOptions(
        parse_target(until_index=index),
        str(root),
        "n1",
        "h1:7878",
        repo=str(months.path),
        segment_bytes=SEGMENT_BYTES,
        timeline=str(truth.manifest.history.timeline),
    )
    env = make_env(RealDisk(), months.cluster.wall_ns + DAY)
    asyncio.run(restore(env, plan_restore(env, wanted)))
    assert rows_in(RealDisk(), str(root)) == truth.rows_at(index)
