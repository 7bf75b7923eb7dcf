"""Refuses to restore into a directory that the operator cannot have meant. Changes nothing.

A restore calls `check_directory` before it creates its lock file there, and `check_replaceable` once it holds
the lock and has finished an interrupted restore. A dry run uses both to predict a refusal (preview.py).
"""

from neumann.backup.archive.catalog import log_end
from neumann.backup.data_directory.adopt import (
    has_member_state,
    read_identity,
)
from neumann.backup.restore.destination import RestorePlan
from neumann.env import local
from neumann.env.interfaces import Disk, Env
from neumann.errors import Corrupt, RefusedByState, WrongHistory
from neumann.format import names
from neumann.format.names import Paths
from neumann.remedy import admin_command

_LEFTOVERS = frozenset({names.LOCK, names.SCRATCH, names.RESTORE_JOURNAL})
"""What a killed restore may leave in an otherwise empty directory."""


def check_directory(disk: Disk, paths: Paths, plan: RestorePlan) -> None:
    """Refuse a directory that has another purpose, before the lock file is created in it."""
    if plan.destination.to:
        _require_empty(disk, paths, names.OURS)
    else:
        _refuse_unknown_files(disk, paths)


def check_replaceable(env: Env, paths: Paths, plan: RestorePlan) -> None:
    """Refuse to replace a state that the operator cannot have meant."""
    refuse_changed(env.disk, paths, plan.destination.if_log_end)
    if plan.destination.to:
        _require_empty(env.disk, paths, _LEFTOVERS)
    _check_own_cluster(env, paths, plan)


def refuse_changed(disk: Disk, paths: Paths, index: int | None) -> None:
    """Raise RefusedByState unless the member's log in this directory ends at `index`.

    This guards against recovery instructions that have become outdated since they were printed. An `index` of
    0 means that there was no log, and None skips the check.
    """
    end_index = log_end(disk, paths)[1] if has_member_state(disk, paths) else 0
    if index not in (None, end_index):
        raise RefusedByState(
            f"the log in {paths.root} ends at {end_index}, and ended at {index} when this was advised",
            remedy="start the node, and check its current status",
            detail={"log_end": end_index, "expected": index},
        )


def _require_empty(disk: Disk, paths: Paths, allowed: frozenset[str]) -> None:
    """Raise RefusedByState if the `--to` directory has entries other than the `allowed` ones."""
    # The note of a key holds no state, and `rm -r DIR/*` leaves it behind.
    if set(disk.list(paths.root)) - allowed - names.OF_FILE_SYSTEM - {local.KEY_NOTE}:
        raise RefusedByState(
            f"--to {paths.root} is not empty", remedy="name a new directory", detail={"reason": "not_empty"}
        )


def _refuse_unknown_files(disk: Disk, paths: Paths) -> None:
    """Raise RefusedByState for a directory with unknown files and no sign that a node has ever used it."""
    unknown = [name for name in disk.list(paths.root) if names.is_foreign(name)]
    if not unknown or any(map(disk.exists, (paths.raft, paths.aside, paths.journal))):
        return
    if not any(map(names.parse_manifest, disk.list(paths.store))):
        raise RefusedByState(
            f"{paths.root} is not a data directory, and contains unknown files: {', '.join(unknown[:3])}",
            remedy="name a data directory or an empty one, or move those files elsewhere",
        )


def _check_own_cluster(env: Env, paths: Paths, plan: RestorePlan) -> None:
    """Refuse to replace a member of another cluster: either the directory or the archive is the wrong one."""
    if not has_member_state(env.disk, paths) or not env.disk.exists(paths.identity):
        return
    try:
        identity = read_identity(env.disk, paths)
    except Corrupt:  # A restore is the remedy for a corrupt identity.
        return

    cluster_id = plan.path.cut.history.cluster_id
    if identity.cluster_id != cluster_id and not plan.destination.as_new_cluster:
        rejoin = admin_command("rejoin", "--data-dir", paths.root)
        raise WrongHistory(
            f"{paths.root} is a member of cluster {identity.cluster_id.hex()}, and the archive is of "
            f"{cluster_id.hex()}",
            remedy="find out which of them has your rows, for example by restoring with --to DIR; if it "
            f"is the archive, set the state of this directory aside: {rejoin}",
        )
