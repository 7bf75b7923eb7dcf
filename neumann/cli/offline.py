"""Opens rows without a node, for commands such as `export` and `query`.

The rows come from a data directory, from a snapshot, or from replaying an archive up to a recovery target.
"""

from __future__ import annotations

import time

from neumann.backup.restore.notes import warnings_in
from neumann.backup.restore.plan import Request
from neumann.backup.restore.prepare import planned
from neumann.cli import output, settings
from neumann.cli.call import Call
from neumann.cli.data_directory import find_node
from neumann.cli.locations import checked_location, open_archive, source_repo
from neumann.cli.options import ArchiveOptions, NodeOptions, TargetOptions
from neumann.cli.running_cluster import running_timeline
from neumann.cli.termination import exit_with_error_on_sigterm
from neumann.env.disk import RealDisk
from neumann.errors import BadInput
from neumann.format.times import time_text
from neumann.offline.past import PastState, check_same_cluster, open_in_place, open_newest, open_snapshot
from neumann.offline.tools.stopped_store import StoppedStore, read_stopped
from neumann.runtime import file_env


def open_state(
    call: Call,
    archive: ArchiveOptions,
    target: TargetOptions,
    *,
    data_dir: str | None = None,
    snapshot: str | None = None,
    stale: bool = False,
) -> PastState:
    """Open the rows that these options name. The caller has checked that one of them is given.

    Raises BadInput for options that conflict. `stale` always does, because it applies to reads from a node.
    """
    is_past = archive.is_given or target.is_given
    if stale or (snapshot is not None and (is_past or data_dir is not None)):
        raise BadInput("--stale, --snapshot, and --data-dir or --until exclude each other", remedy="give one")

    if is_past:
        return _open_past(call, archive, target, data_dir or call.node_dir)
    if snapshot is not None:
        return open_snapshot(RealDisk(), settings.absolute(snapshot))
    assert data_dir is not None
    return open_directory(data_dir)


def open_directory(data_dir: str) -> PastState:
    """Open all rows of a stopped store without peers, or else its newest snapshot, with a warning."""
    root = settings.absolute(data_dir)
    store = read_stopped(RealDisk(), root)
    if isinstance(store, StoppedStore):
        return PastState(store.view, store.manifest, time.time_ns())  # rows age while the store is stopped

    state = open_newest(RealDisk(), root)
    taken = time_text(state.time_ns) if state.time_ns else "the beginning"
    output.remark(
        f"warning: only a snapshot of {root} can be read, because {store.reason}. "
        f"It is at index {state.index:,} of {taken}; later writes are not included"
    )
    return state


def _open_past(call: Call, archive: ArchiveOptions, target: TargetOptions, data_dir: str | None) -> PastState:
    """Open the rows at a recovery target. The replay may also start from a snapshot in the data directory."""
    root = find_node(call, NodeOptions(data_dir), needed=False).node.data_dir
    exit_with_error_on_sigterm()
    request = Request(
        target.parse(),
        repo=source_repo(call, archive, data_dir),
        wal_dir=checked_location(archive.wal_dir),
        snapshot_dir=checked_location(archive.snapshot_dir),
        data_dir=root,
        timeline=target.timeline,
        running=running_timeline(call),
    )

    with (
        open_archive(call, request.repo) as (files, repository),
        planned(env := file_env(files), request, repository) as plan,
    ):
        if not (archive.repo or archive.wal_dir) and call.config and root != call.config.node.data_dir:
            # The repository is the configured node's, but the data directory is not.
            check_same_cluster(env.disk, root, plan)

        for warning in warnings_in(plan.notes):
            output.remark(warning)
        call.note(f"reading the rows of index {plan.path.cut.index:,}, {time_text(plan.path.cut.time_ns)}")
        with output.progress("replaying", quiet=call.quiet) as progress:
            return open_in_place(env, plan, progress)
