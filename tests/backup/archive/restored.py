"""Adds a timeline to a test archive: restores a `Cluster`, and lets the result write and archive a row."""

from __future__ import annotations

from neumann.backup.archive.targets import parse_target
from tests.backup.restore.restoring import own, request, run_restore
from tests.support.histories import Cluster


def restored(cluster: Cluster, index: int, to: str = "", *, clock_ns: int = 0) -> Cluster:
    """Restore `cluster` to `index`, in place or into the directory `to`, and return the restored cluster.

    That cluster writes and archives one row. Its clock starts at `clock_ns`, or else at the time of the
    restore.
    """
    report = run_restore(request(parse_target(until_index=index), cluster, to, timeline=own(cluster)))
    child = Cluster.restored(cluster, to or cluster.root, cluster.rows_at(index))

    child.wall_ns = clock_ns or report.restored.made_ns
    child.put(f"since {own(child)}", 1)
    child.seal()
    return child


def number_of(cluster: Cluster) -> int:
    """Return the number of the cluster's timeline. The first timeline has the number 1."""
    return cluster.manifest.history.timeline.counter
