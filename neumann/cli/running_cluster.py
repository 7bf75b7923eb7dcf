"""Queries the running cluster for commands that work on its repository.

The cluster may be down, as in a disaster. If a node responds, the command learns which timeline is in use,
and how far its log is archived.

Functions import what only they need, so that short commands start fast.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from neumann.cli.call import Call
from neumann.env.disk import RealDisk
from neumann.errors import NeumannError, Unavailable
from neumann.format.names import Paths

if TYPE_CHECKING:
    from neumann.backup.archive.running import Running
    from neumann.backup.restorable.coverage import ClusterView

_QUERY_TIMEOUT_S = 3.0
"""How long a command waits for a node that it can do without."""
_UNKNOWN_TIMELINE = "the timeline of the running cluster is unknown"


def query_cluster(call: Call, timeout_s: float = _QUERY_TIMEOUT_S) -> ClusterView:
    """Return what the configured node knows about its archive: from its status, or else its data directory.

    A failed request is returned in `failure`, not raised. The default timeout suits a command that can do
    without the node, as in a disaster.
    """
    from neumann.backup.restorable.coverage import NO_CLUSTER, ClusterView, archived_on_disk, cluster_in

    if call.admin is None and call.config is None and call.node_dir is None:
        return NO_CLUSTER

    try:
        return cluster_in(replace(call, timeout_s=min(call.timeout_s, timeout_s)).status())
    except NeumannError as error:
        stored = archived_on_disk(RealDisk(), Paths(call.config.node.data_dir)) if call.config else None
        return ClusterView(stored, failure=error)


def running_timeline(call: Call, *, is_guard: bool = False) -> Running:
    """Return the timeline of the configured node, if it runs. Warn if a node is there but does not report it.

    Pass `is_guard` if the result protects the cluster's backups from this command, as in `expire`. A slow
    node then gets the whole --timeout, after which this raises Unavailable.
    """
    from neumann.cli.http_client import is_unanswered

    cluster = query_cluster(call, call.timeout_s if is_guard else _QUERY_TIMEOUT_S)
    failure = cluster.failure
    if failure is None:
        return cluster.running

    if is_guard and is_unanswered(failure):
        raise Unavailable(
            f"nothing was changed, because {_UNKNOWN_TIMELINE}: {failure.message}",
            remedy="give a longer --timeout, or name another node with --admin",
        ) from failure
    if cluster.refusal is not None or is_unanswered(failure):  # A node that is simply down needs no warning.
        call.note(f"{_UNKNOWN_TIMELINE}: {failure}")
    return cluster.running
