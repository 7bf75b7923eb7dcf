"""Decides whether `restore_if_missing` replaces a directory that is left from an earlier run.

An application without a volume may return to a machine that still has its old directory. Serving that would
hide the writes that were made elsewhere, and fork the history. A directory is replaced only if that loses
nothing but what an operator has discarded. Indexes and records decide that, not clocks. Neither a stray
writer nor an outage keeps the application down.
"""

from __future__ import annotations

import contextlib
import logging
from enum import Enum, auto
from typing import NamedTuple

from neumann.backup.archive import claim
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.conflict import Conflict
from neumann.backup.archive.search import Query, client_writes, search
from neumann.backup.archive.targets import LATEST
from neumann.backup.archive.timelines import (
    competitors,
    has_client_writes,
    has_writes,
    resolve,
)
from neumann.backup.files.access import backends_of, open_repository
from neumann.backup.files.header_cache import open_log, with_histories
from neumann.backup.restore import swap
from neumann.backup.restore.adopt import read_identity
from neumann.config import Config
from neumann.embedded import closing, protection_note
from neumann.env.interfaces import Disk, Env
from neumann.errors import Corrupt, NeumannError, Unavailable, WrongHistory
from neumann.format.history import History, HistoryRecord
from neumann.format.ids import LogPoint, Timeline
from neumann.format.manifest import Manifest
from neumann.format.names import Paths
from neumann.node.discovery.decision import Action, Decision, look
from neumann.node.lifecycle.restoring import check_repository
from neumann.node.protection import seen_rivals
from neumann.remedy import repository_options
from neumann.storage.store.manifests import load_newest
from neumann.storage.wal.segment_file import configurations_of

log = logging.getLogger(__name__)

COMPARE_S = 15.0
"""How long a repository that does not respond delays the start of an existing directory."""
_UNMARKED_LATEST = "restored to latest"
"""The reason of such a fork up to release 0.4."""


class Leftover(Enum):
    """What a directory is, compared with the repository."""

    KEPT = auto()
    EMPTY = auto()
    """It never held a row and was never restored, and the repository has another state."""
    OUTDATED = auto()
    """`latest` has left it behind, and has all its writes that no operator has discarded."""


def compare(env: Env, config: Config) -> Leftover:
    """Blocks, and holds no lock while it reads the repository. Logs a conflict with `latest`.

    Raises WrongHistory for rows of another cluster, and Unavailable as `keep_uncompared` does."""
    paths, location = Paths(config.node.data_dir), config.backup.protect
    try:
        if (member := _sole_member(env.disk, paths, config.node.id)) is None:
            return Leftover.KEPT
        manifest, own = member
        with contextlib.closing(backends_of(env)):
            is_empty = _never_held_a_row(manifest, own)
            action = _first_start(env, config) if is_empty else Action.WAIT
            if action is Action.FORM:
                return Leftover.KEPT
            repository = open_repository(env, location, config.backup.encryption_key_file)
            if action is Action.RESTORE:
                is_owner = manifest.history.cluster_id in claim.owners(repository.backend)
                return Leftover.KEPT if is_owner else Leftover.EMPTY
            archive = open_log(repository)
            if not archive.histories:
                with_histories(archive, repository.backups(with_records=False))
            clusters = archive.cluster_ids() or claim.owners(repository.backend)
            if not clusters or manifest.history.cluster_id in clusters:
                return _compare_in_cluster(env.disk, config, manifest, own, archive)
            if is_empty:
                return Leftover.EMPTY
    except (NeumannError, OSError) as error:
        keep_uncompared(env, config, str(error))
        return Leftover.KEPT
    raise WrongHistory(
        f"{paths.root} has rows of cluster {manifest.history.cluster_id.hex()}, and {location} is the "
        f"repository of cluster {min(clusters).hex()}",
        remedy=f"correct the path or protect; or, to restore instead, move {paths.root} elsewhere",
    )


def keep_uncompared(env: Env, config: Config, cause: str) -> None:
    """Log that the comparison has failed. A placeholder raises Unavailable, as a missing directory does."""
    root, location = config.node.data_dir, config.backup.protect
    if is_placeholder(env, config):
        raise Unavailable(
            f"{root} is empty, and {location} can't be checked for backups: {cause}",
            remedy="open the store again when the repository can be read",
        )
    log.warning("%s is not replaced, because comparing it with %s failed: %s", root, location, cause)


def is_placeholder(env: Env, config: Config) -> bool:
    """Whether an `open` without `protect` has created this store, and it never held a row. Blocks."""
    root = config.node.data_dir
    if protection_note.find(env.disk, root):
        return False
    try:
        member = _sole_member(env.disk, Paths(root), config.node.id)
        return member is not None and _never_held_a_row(*member)
    except (Corrupt, FileNotFoundError):  # the starting node repairs or reports its own files
        return False


def set_aside(env: Env, root: str) -> None:
    """Clear an EMPTY directory, which may belong to another cluster, for a restore."""
    with contextlib.ExitStack() as stack:
        stack.callback(env.disk.lock(Paths(root).lock))
        swap.set_aside(env.disk, Paths(root), "restore", env.clock.wall_ns())


def _first_start(env: Env, config: Config) -> Action:
    """FORM if the repository is missing or empty, RESTORE if it is only claimed, and otherwise WAIT."""
    return check_repository(env, config, Decision(Action.FORM, "", ""), bootstrap=True).action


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
        if scan.entries and (write := next(client_writes(own, segment), None)) is not None:
            return write.end
        start = segment.previous
    if start is None:
        raise Corrupt(f"{own.tail} holds no log")
    return start


def _compare_in_cluster(
    disk: Disk, config: Config, manifest: Manifest, own: Catalog, archive: Catalog
) -> Leftover:
    history = manifest.history
    rivals = seen_rivals.read(disk, Paths(config.node.data_dir))
    others = {*archive.histories, *archive.timelines} - {history.timeline}
    if not rivals and _never_held_a_row(manifest, own):
        is_behind = others or has_writes(archive, history.timeline, after_index=_last_write(own).index)
        return Leftover.EMPTY if is_behind else Leftover.KEPT
    if not others:
        return Leftover.KEPT
    meant = resolve(archive, LATEST)
    if isinstance(meant, Conflict):
        _log_conflict(config, meant)
        return Leftover.KEPT
    latest = meant.history
    if history.timeline in archive.retired and latest.timeline not in archive.retired:
        return Leftover.OUTDATED
    split = _Split.of(history, latest)
    if not _is_left_behind(split, archive):
        return Leftover.KEPT
    uploaded_index = closing.uploaded_index(disk, config, history.timeline)
    if _has_run_beside_a_rival(split, own, archive, rivals):
        cause = "it ran while another instance used the repository"
    elif _has_all_writes(split, own, archive) or _was_undone(split, own, archive, uploaded_index):
        return Leftover.OUTDATED
    else:
        cause = "latest does not continue its state"
    theirs = {latest.timeline, *(fork.timeline for fork in split.theirs)} - {*archive.retired}
    theirs.update(competitors(archive, history.timeline))
    choices = {history.timeline: sorted(theirs), latest.timeline: [history.timeline]}
    _log_conflict(config, Conflict.between(archive, cause, [history, latest], choices))
    return Leftover.KEPT


def _log_conflict(config: Config, conflict: Conflict) -> None:
    log.error(
        "%s conflicts with %s, and starts as it is: %s; %s",
        config.node.data_dir,
        config.backup.protect,
        conflict.cause,
        conflict.remedy(repository_options(config.backup.protect, config.backup.encryption_key_file)),
    )


class _Split(NamedTuple):
    """Where the directory's `history` and that of `latest` part: their last `common` timeline, and the forks
    of each after it."""

    history: History
    common: Timeline
    ours: tuple[HistoryRecord, ...]
    theirs: tuple[HistoryRecord, ...]

    @classmethod
    def of(cls, history: History, latest: History) -> _Split:
        count = len(set(history.records) & set(latest.records))
        if not count:
            raise WrongHistory(f"timelines {history.timeline} and {latest.timeline} have no common ancestor")
        common = history.records[count - 1].timeline
        return cls(history, common, history.records[count:], latest.records[count:])


def _is_left_behind(split: _Split, archive: Catalog) -> bool:
    """An operator's restore to a chosen point is not, until the repository has learned of it."""
    if any(not fork.follows_latest and fork.timeline not in archive.histories for fork in split.ours):
        return False
    if split.theirs:
        return True
    if not split.ours:
        return False
    last_index = _last_index(archive, split.common)
    return _may_have_writes(archive, split.common, split.ours[0].fork_index, last_index)


def _has_run_beside_a_rival(split: _Split, own: Catalog, archive: Catalog, rivals: set[str]) -> bool:
    """A rival that an operator has retired no longer counts, unless `latest` continues it."""
    live = {*archive.histories} - {*archive.retired} | {fork.timeline for fork in split.theirs}
    if not rivals.isdisjoint(map(str, live)):
        return True
    if split.ours or split.theirs[0].reason != _UNMARKED_LATEST:
        return False
    # Release 0.4 recorded no rivals, so its forks keep its rule. Each start and clean stop logs an entry.
    times = (own.scan(segment, bodies=False).last_time_ns for segment in own.newest_first(split.common))
    return split.theirs[0].time_ns < next(filter(None, times), 0)


def _has_all_writes(split: _Split, own: Catalog, archive: Catalog) -> bool:
    """Whether `latest` has every client write of the directory."""
    written = _last_write(own)
    kept_index = split.theirs[0].fork_index if split.theirs else _last_index(archive, split.common)
    if not all(fork.follows_latest for fork in split.ours):
        return False
    if _is_contradicted(archive, split.history.timeline, written):
        return False
    has_expired = archive.last_to_begin(split.common, written.index) is None
    if not split.ours and has_expired and not _leads_to(own, split.theirs[0]):
        return False
    timelines = [split.common, *(fork.timeline for fork in split.ours)]
    starts = [kept_index, *(fork.base_index for fork in split.ours)]
    ends = [*(fork.fork_index for fork in split.ours), written.index]
    return not any(_may_have_writes(archive, *span) for span in zip(timelines, starts, ends, strict=True))


def _was_undone(split: _Split, own: Catalog, archive: Catalog, uploaded_index: int) -> bool:
    """Whether the directory has uploaded all its writes, and an operator then chose a state without them.
    `uploaded_index` is from its last `close`, because the uploaded log may have expired."""
    if not split.theirs or split.theirs[0].follows_latest or split.theirs[0].reason == _UNMARKED_LATEST:
        return False
    timeline = split.history.timeline
    written = _last_write(own)
    is_uploaded = written.index <= max(
        split.history.base.index, uploaded_index, _last_index(archive, timeline)
    )
    return is_uploaded and not _is_contradicted(archive, timeline, written)


def _is_contradicted(archive: Catalog, timeline: Timeline, point: LogPoint) -> bool:
    """A copy of the directory has the same timeline, and may have archived other entries at its indexes."""
    segment = archive.last_to_begin(timeline, point.index)
    ends = [one.end for one in archive.headers(segment)] if segment is not None else []
    return bool(ends) and ends[-1].index >= point.index and point not in ends


def _leads_to(own: Catalog, fork: HistoryRecord) -> bool:
    """Tells the directory from a diverged copy once the archived log has expired. The timestamp only
    identifies the entry at the fork."""
    assert fork.parent is not None
    if (segment := own.last_to_begin(fork.parent, fork.fork_index)) is None:
        return True  # a node drops only log that it has archived
    frames = (one for one in own.headers(segment) if one.first_index <= fork.fork_index <= one.last_index)
    return any(frame.time_ns == fork.fork_time_ns for frame in frames)


def _may_have_writes(archive: Catalog, timeline: Timeline, after_index: int, until_index: int) -> bool:
    """Entries that the repository lacks may be writes."""
    if until_index <= after_index:
        return False
    if (
        archive.last_to_begin(timeline, after_index + 1) is None
        or _last_index(archive, timeline) < until_index
    ):
        return True
    return has_client_writes(archive, timeline, after_index=after_index, until_index=until_index)


def _last_index(catalog: Catalog, timeline: Timeline) -> int:
    segment = catalog.last_to_begin(timeline)
    return catalog.scan(segment, bodies=False).last.index if segment is not None else 0
