"""Decides whether `restore_if_missing` replaces a directory that is left from an earlier run.

An application without a volume may return to a machine that still has its old directory. Serving that would
hide the writes that were made elsewhere, and fork the history. A directory is replaced only if that loses
nothing, and neither a stray writer nor an outage keeps the application down.
"""

from __future__ import annotations

import contextlib
import logging
from enum import Enum, auto

from neumann.archive.catalog import Catalog
from neumann.archive.search import Query, search
from neumann.archive.targets import Target, TargetKind
from neumann.archive.timelines import NO_FORK, Stretch, has_writes, lineage_of, stretches
from neumann.backup.access import opened_in
from neumann.backup.header_cache import open_log, with_histories
from neumann.config import Config
from neumann.env.interfaces import Disk, Env
from neumann.errors import Corrupt, NeumannError, WrongHistory
from neumann.format.frame import Kind
from neumann.format.history import History
from neumann.format.ids import LogPoint
from neumann.format.manifest import Manifest
from neumann.format.names import Paths
from neumann.node.startup import look
from neumann.restore import swap
from neumann.restore.adopt import read_identity
from neumann.store.manifests import load_newest
from neumann.wal.segment_file import configurations_of

log = logging.getLogger(__name__)

COMPARE_S = 15.0
"""How long a repository that does not respond delays the start of an existing directory."""


class Leftover(Enum):
    """What a directory is, compared with the repository."""

    KEPT = auto()
    EMPTY = auto()
    """It never held a row and was never restored, and the repository has another state."""
    OUTDATED = auto()
    """`latest` has all its writes, and later ones."""


def compare(env: Env, config: Config) -> Leftover:
    """Blocks, and holds no lock while it reads the repository. WrongHistory for rows of another cluster."""
    paths, location = Paths(config.node.data_dir), config.backup.protect
    try:
        if (member := _sole_member(env.disk, paths, config.node.id)) is None:
            return Leftover.KEPT
        manifest, own = member
        history, is_empty = manifest.history, _never_held_a_row(manifest, own)
        with opened_in(env, location, config.backup.encryption_key_file) as repository:
            archive = open_log(repository)
            if not archive.histories:
                with_histories(archive, repository.backups(with_records=False))
            others = {*archive.histories, *archive.timelines} - {history.timeline}
            if is_empty:
                is_behind = others or has_writes(
                    archive, history.timeline, after_index=_last_write(own).index
                )
                return Leftover.EMPTY if is_behind else Leftover.KEPT
            clusters = archive.cluster_ids()
            if not clusters or history.cluster_id in clusters:
                return Leftover.OUTDATED if others and _is_outdated(history, own, archive) else Leftover.KEPT
    except (NeumannError, OSError) as error:
        log.warning(
            "%s is not replaced, because comparing it with %s failed: %s", paths.root, location, error
        )
        return Leftover.KEPT
    raise WrongHistory(
        f"{paths.root} has rows of cluster {history.cluster_id.hex()}, and {location} is the repository of "
        f"cluster {min(clusters).hex()}",
        remedy=f"correct the path or protect; or, to restore instead, move {paths.root} elsewhere",
    )


def set_aside(env: Env, root: str) -> None:
    """Clear an EMPTY directory, which may belong to another cluster, for a restore."""
    with contextlib.ExitStack() as stack:
        stack.callback(env.disk.lock(Paths(root).lock))
        swap.set_aside(env.disk, Paths(root), "restore", env.clock.wall_ns())


def _sole_member(disk: Disk, paths: Paths, node_id: str) -> tuple[Manifest, Catalog] | None:
    """The state and the log of an intact store without other members. A starting node handles the rest."""
    if disk.exists(paths.journal):
        with contextlib.ExitStack() as stack:
            stack.callback(disk.lock(paths.lock))
            swap.finish_or_undo(disk, paths.root)
    state = look(disk, paths, node_id)
    if state.given_up is not None:  # the restore after `set_aside` may have failed
        paths = Paths(f"{paths.aside}/{state.given_up.id}")
    elif not state.votes or state.other_voters:
        return None
    manifest, own = load_newest(disk, paths.store), Catalog(disk, "", paths.wal)
    if manifest is None or _has_other_members(manifest, own):
        return None
    if state.given_up is not None and not _never_held_a_row(manifest, own):
        return None
    return (manifest, own) if read_identity(disk, paths).node_id == node_id else None


def _has_other_members(manifest: Manifest, own: Catalog) -> bool:
    """A learner that joined after the last snapshot is only in the log."""
    configurations = [manifest.configuration]
    for segment in own.walk(manifest.history.timeline, manifest.point.index + 1):
        configurations += configurations_of(own.read(segment), segment.path)
    return len(configurations[-1].members) > 1


def _never_held_a_row(manifest: Manifest, own: Catalog) -> bool:
    """The log of a restored directory does not start at index 1."""
    if manifest.tables or 1 not in own.first_indexes(manifest.history.timeline):
        return False
    unreadable: list[NeumannError] = []
    return not any(search(own, Query(op="put"), unreadable)) and not unreadable


def _last_write(own: Catalog) -> LogPoint:
    """The end of the last client write in the directory's log, or the start of a log without one."""
    start = None
    for segment in own.newest_first(max(own.timelines)) if own.timelines else ():
        scan = own.scan(segment, bodies=False)
        if own.problems or own.is_corrupt(segment, scan) or start not in (None, scan.last):
            raise Corrupt(f"{own.tail}: the log is corrupt or has a gap")
        if scan.entries:
            return next(one.end for one in reversed(own.headers(segment)) if one.kind is Kind.DATA)
        start = segment.previous
    if start is None:
        raise Corrupt(f"{own.tail} holds no log")
    return start


def _is_outdated(history: History, own: Catalog, archive: Catalog) -> bool:
    latest = lineage_of(archive, Target(TargetKind.LATEST, "latest"))
    if latest.history == history or not latest.history.descends_from(history):
        return False
    shared, *descendants = stretches(latest.history)[len(history.records) - 1 :]
    written = _last_write(own)
    # Every start and every clean stop logs an entry, so the end of the log is when the directory last ran.
    times = (own.scan(segment, bodies=False).last_time_ns for segment in own.newest_first(history.timeline))
    if written.index > shared.fork_index or latest.made_ns < next(filter(None, times), 0):
        return False
    # A copy of this directory has the same timeline, and may have archived other entries at these indexes.
    segment = archive.last_to_begin(history.timeline, written.index)
    ends = [one.end for one in archive.headers(segment)] if segment is not None else []
    if ends and ends[-1].index >= written.index and written not in ends:
        return False
    return any(_may_have_writes(archive, stretch) for stretch in descendants) or has_writes(
        archive, history.timeline, after_index=written.index, until_index=shared.fork_index
    )


def _may_have_writes(archive: Catalog, stretch: Stretch) -> bool:
    """Log that has expired counts, because its writes are in the backups."""
    starts, base = archive.first_indexes(stretch.timeline), stretch.base.index
    has_expired = starts[0] > base + 1 if starts else base < stretch.fork_index < NO_FORK
    return has_expired or has_writes(archive, stretch.timeline, until_index=stretch.fork_index)
