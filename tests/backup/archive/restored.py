"""Restores an archive, and names the timeline of the result."""

from __future__ import annotations

from neumann.backup.archive.targets import parse_target
from tests.backup.restore.restoring import own, request, run_restore
from tests.support.histories import Cluster


def restored(cluster: Cluster, index: int, to: str = "", *, clock_ns: int = 0) -> Cluster:
    """Restored to that entry, in place or elsewhere, and started. It writes and archives one row."""
    report = run_restore(request(parse_target(until_index=index), cluster, to, timeline=own(cluster)))
    child = Cluster.restored(cluster, to or cluster.root, cluster.rows_at(index))
    child.wall_ns = clock_ns or report.restored.made_ns
    child.put(f"since {own(child)}", 1)
    child.seal()
    return child


def number_of(cluster: Cluster) -> int:
    return cluster.manifest.history.timeline.counter
