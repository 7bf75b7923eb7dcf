"""Plans and runs restores of a test history."""

from __future__ import annotations

import asyncio

from neumann.backup.archive.targets import Target, parse_target
from neumann.backup.restore.destination import RestorePlan
from neumann.backup.restore.execute import RestoreReport
from neumann.env.disk import RealDisk
from tests.support.histories import (
    SEGMENT_BYTES,
    Cluster,
    Peers,
    Rows,
    make_env,
    rows_in,
)
from tests.support.restores import RestoreOptions, plan_restore, restore

DISK = RealDisk()


def request(target: Target, cluster: Cluster, to: str = "", **more: object) -> RestoreOptions:
    snapshots = f"{cluster.archive}-snapshots"
    return RestoreOptions(
        target=target,
        data_dir=f"{cluster.archive}-none" if to else cluster.root,
        node_id="n1",
        address="h1:7878",
        wal_dir=cluster.archive,
        snapshot_dir=snapshots if DISK.exists(snapshots) else "",
        segment_bytes=SEGMENT_BYTES,
        to=to,
        **more,  # type: ignore[arg-type]
    )


def run_restore(wanted: RestoreOptions, peers: Peers | None = None) -> RestoreReport:
    env = make_env(DISK, peers=peers)
    return asyncio.run(restore(env, plan_restore(env, wanted)))


def recover(target: Target, cluster: Cluster, to: str, **more: object) -> Rows:
    report = run_restore(request(target, cluster, to, **more))
    assert report.restored.rows == len(rows_in(DISK, to))
    return rows_in(DISK, to)


def own(cluster: Cluster) -> str:
    return str(cluster.manifest.history.timeline)


def by_time(time_ns: int, exclusive: bool = False) -> Target:
    return Target(parse_target(until="2024-01-01T00:00:00Z").kind, str(time_ns), time_ns, exclusive=exclusive)


DISK = RealDisk()


def plan(cluster: Cluster, target: Target | None = None, **more: object) -> RestorePlan:
    wanted = RestoreOptions(
        target or parse_target(until="latest"),
        data_dir=f"{cluster.archive}-none",
        node_id="n1",
        address="h:1",
        wal_dir=cluster.archive,
        segment_bytes=SEGMENT_BYTES,
        **more,  # type: ignore[arg-type]
    )
    return plan_restore(make_env(DISK), wanted)
