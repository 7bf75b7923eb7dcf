"""Decides whether `restore_if_missing` replaces a data directory that is left over from an earlier run.

An existing directory may be stale: an application without a volume can return to a machine that still has its
old directory, and a volume can be rolled back to an image. Serving it would hide the later writes, and fork
the history. This module reads the directory and the repository. backup/directory_verdict.py compares them.

In doubt the directory is kept, so that neither another writer in the repository nor an outage keeps the
application from starting. The exception is a placeholder (see `is_placeholder`), which has nothing to serve.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import NamedTuple

from neumann.backends import activity
from neumann.backends.base import Backend
from neumann.backup.archive import claim
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.conflict import Conflict
from neumann.backup.archive.log_keys import after_index, parse_name
from neumann.backup.archive.writes import last_index
from neumann.backup.data_directory import swap
from neumann.backup.data_directory.adopt import read_identity
from neumann.backup.directory_verdict import Directory, DirectoryVerdict, judge_directory
from neumann.backup.files.access import backends_of, open_repository
from neumann.backup.files.header_cache import open_log, with_histories
from neumann.backup.files.lost_timelines import lost_successors
from neumann.config import Config
from neumann.env.interfaces import Clock, Disk, Env
from neumann.env.loggers import get_logger
from neumann.errors import Corrupt, NeumannError, Unavailable, WrongHistory
from neumann.format import names, node_files
from neumann.format.ids import Timeline
from neumann.format.manifest import Manifest
from neumann.format.names import Paths
from neumann.node.discovery.decision import Action, Decision
from neumann.node.discovery.local_disk import look
from neumann.node.lifecycle import protection_note, seen_rivals
from neumann.node.lifecycle.restoring import check_repository
from neumann.node.lifecycle.unused_store import never_held_a_row
from neumann.remedy import repository_options
from neumann.storage.store.manifests import load_newest
from neumann.storage.wal import TwoSlotFile
from neumann.storage.wal.classify import Verdict
from neumann.storage.wal.discover import Expected, LogFiles, list_segments
from neumann.storage.wal.recover import examine
from neumann.storage.wal.segment_file import configurations_of

log = get_logger(__name__)

COMPARE_S = 15.0
"""How long a repository that fails or does not respond delays the start of an existing directory."""
_NAMES_PER_LISTING = 10


class _LocalStore(NamedTuple):
    """The newest snapshot and the log of the data directory."""

    manifest: Manifest
    log: Catalog


class Deadline:
    """The time at which a start stops waiting for `compare`.

    It is normally COMPARE_S after the last bytes from the repository, so that a slow link does not cause an
    outdated directory to be served. For a directory on the newest timeline it is COMPARE_S after the start,
    because more time would only go into downloading the directory's own log.

    The threads of `compare` update it, without a lock. The event loop polls `left_s`, and sets `is_missed`.
    """

    def __init__(self, clock: Clock) -> None:
        self.may_be_postponed = True
        self.is_missed = False
        """Whether the start has continued without the result."""
        self._clock = clock
        self._started_ns = self._received_ns = clock.monotonic_ns()

    @property
    def left_s(self) -> float:
        since_ns = self._received_ns if self.may_be_postponed else self._started_ns
        return COMPARE_S - (self._clock.monotonic_ns() - since_ns) / 1e9

    def note_received(self) -> None:
        self._received_ns = self._clock.monotonic_ns()


def compare(env: Env, config: Config, deadline: Deadline | None = None) -> DirectoryVerdict:
    """Compare the data directory with its repository, and return whether it is kept or why it is replaced.

    A conflict with `latest` and a failed comparison are logged, and give KEPT. This blocks, but holds no lock
    while it reads the repository.

    Raises:
        WrongHistory: The directory is not empty, and the repository belongs to another cluster.
        ArchiveGap: The repository has lost the files of a later run.
        Unavailable: The comparison has failed, and the directory is a placeholder.
    """
    paths = Paths(config.node.data_dir)
    deadline = deadline or Deadline(env.clock)
    backends_of(env).outlast_outages(COMPARE_S)

    try:
        store = _read_sole_member(env.disk, paths, config.node.id)
        if store is None:
            return DirectoryVerdict.KEPT
        with contextlib.closing(backends_of(env)), activity.listening_to_call(deadline.note_received):
            outcome = _compare_with_repository(env, config, store, deadline)
    except (NeumannError, OSError) as error:
        if not deadline.is_missed:  # after the deadline, the start calls this itself
            keep_uncompared(env, config, str(error))
        return DirectoryVerdict.KEPT

    if isinstance(outcome, NeumannError):
        raise outcome
    return outcome


def _compare_with_repository(
    env: Env, config: Config, store: _LocalStore, deadline: Deadline
) -> DirectoryVerdict | NeumannError:
    """Return the verdict, or the error that must stop the start.

    That error is not raised here, because `compare` would take it for a failed comparison, and continue.
    """
    location = config.backup.protect
    history = store.manifest.history

    # An empty directory may be the cluster's first start, in which case there is no log to compare with.
    is_empty = never_held_a_row(store.manifest, store.log)
    first_action = None
    if is_empty:
        first_start = _first_start(env, config)
        if first_start.action is Action.WAIT and not (first_start.has_backups or first_start.public_reason):
            return Unavailable(first_start.reason, remedy=first_start.remedy)  # There is no repository.
        first_action = first_start.action
    if first_action is Action.FORM:
        return DirectoryVerdict.KEPT

    repository = open_repository(env, location, config.backup.encryption_key_file)
    if first_action is Action.RESTORE:
        is_owner = history.cluster_id in claim.owners(repository.backend)
        return DirectoryVerdict.KEPT if is_owner else DirectoryVerdict.EMPTY

    deadline.may_be_postponed = not _is_newest(repository.backend, history.timeline)
    archive = open_log(repository)
    if not archive.histories:  # the manifests of backups name their timelines too
        with_histories(archive, repository.backups(with_records=False))

    owners = archive.cluster_ids() or claim.owners(repository.backend)
    if owners and history.cluster_id not in owners:
        if is_empty:
            return DirectoryVerdict.EMPTY
        root = Paths(config.node.data_dir).root
        return WrongHistory(
            f"{root} has rows of cluster {history.cluster_id.hex()}, and {location} is the "
            f"repository of cluster {min(owners).hex()}",
            remedy=f"correct the path or protect; or, to restore instead, move {root} elsewhere",
        )

    verdict = _compare_in_cluster(env.disk, config, store, archive, is_empty=is_empty)
    if verdict in (
        DirectoryVerdict.KEPT,
        DirectoryVerdict.OLD_IMAGE,
    ):  # otherwise the restore checks for lost timelines
        gap = lost_successors(repository, archive, history, last_index(store.log, history.timeline))
        if gap is not None:
            return gap
    return verdict


def keep_uncompared(env: Env, config: Config, cause: str) -> None:
    """Log that the directory is kept because the comparison has failed.

    For a placeholder, raise Unavailable instead, as the start of a missing directory would.
    """
    root, location = config.node.data_dir, config.backup.protect
    if is_placeholder(env, config):
        raise Unavailable(
            f"{root} is empty, and {location} can't be checked for backups: {cause}",
            remedy="open the store again when the repository can be read",
        )
    log.warning("%s is not replaced, because comparing it with %s failed: %s", root, location, cause)


def is_placeholder(env: Env, config: Config) -> bool:
    """Return whether this store has never run with `protect`, and never held a row. This blocks."""
    root = config.node.data_dir
    if protection_note.find(env.disk, root):
        return False
    try:
        store = _read_sole_member(env.disk, Paths(root), config.node.id)
        return store is not None and never_held_a_row(store.manifest, store.log)
    except (Corrupt, FileNotFoundError):  # the starting node repairs or reports its own files
        return False


def set_aside(env: Env, root: str) -> None:
    """Move the state of an EMPTY directory to aside/ before a restore. It may be of another cluster."""
    with contextlib.ExitStack() as stack:
        stack.callback(env.disk.lock(Paths(root).lock).release)
        swap.set_aside(env.disk, Paths(root), "restore", env.clock.wall_ns())


def _first_start(env: Env, config: Config) -> Decision:
    """Return what `--bootstrap` without `restore_if_missing` would do with this repository.

    That is FORM if the repository is created and unused, and RESTORE if a cluster has claimed it but uploaded
    nothing. Otherwise it is WAIT.
    """
    return check_repository(env, config, Decision(Action.FORM, "", ""), bootstrap=True)


def _is_newest(backend: Backend, timeline: Timeline) -> bool:
    """Return whether the archive has this timeline, and it is neither retired nor possibly replaced.

    Names in the archive sort by timeline counter, so two short listings are enough.
    """
    # A sibling has the same counter, so it may sort before this timeline even if it began later.
    before_siblings = after_index(Timeline(timeline.counter, 0), 0)
    after_own_log = names.history_name(timeline)
    listed = [
        *backend.list(names.WAL, after=before_siblings, limit=_NAMES_PER_LISTING),
        *backend.list(names.WAL, after=after_own_log, limit=_NAMES_PER_LISTING),
    ]

    timelines = {log_name.timeline for log_name in map(parse_name, listed) if log_name is not None}
    timelines.update(filter(None, map(names.parse_history, listed)))
    return timelines == {timeline} and names.retired_name(timeline) not in listed


def _read_sole_member(disk: Disk, paths: Paths, node_id: str) -> _LocalStore | None:
    """Read the directory if it is an intact store of this node without other members.

    Returns None for any other directory, which the starting node deals with.
    """
    if disk.exists(paths.journal):  # a swap of the directory's state has begun, and is not finished
        with contextlib.ExitStack() as stack:
            stack.callback(disk.lock(paths.lock).release)
            swap.finish_or_undo(disk, paths.root)

    on_disk = look(disk, paths, node_id)
    if on_disk.given_up is not None:
        # The only state is in aside/. `set_aside` may have moved it there, before a restore that failed.
        paths = Paths(f"{paths.aside}/{on_disk.given_up.id}")
    elif not on_disk.can_vote or on_disk.other_voters:
        return None

    manifest = load_newest(disk, paths.store)
    own_log = Catalog(disk, "", tail=paths.wal)
    if manifest is None:
        return None
    store = _LocalStore(manifest, own_log)
    if _has_other_members(store):
        return None
    if on_disk.given_up is not None and not never_held_a_row(store.manifest, store.log):
        return None
    return store if read_identity(disk, paths).node_id == node_id else None


def _has_other_members(store: _LocalStore) -> bool:
    """Return whether the newest configuration has other members, including learners."""
    manifest = store.manifest
    configurations = [manifest.configuration]
    # A learner that joined after the last snapshot is only in the log.
    for segment in store.log.walk(manifest.history.timeline, manifest.point.index + 1):
        configurations += configurations_of(store.log.reader.read(segment), segment.path)
    return len(configurations[-1].members) > 1


def _is_log_intact(disk: Disk, paths: Paths, store: _LocalStore) -> bool:
    """Return whether a start would keep the whole log, and `store.log` has read it to its end.

    A torn batch does not pass, because corruption of acknowledged writes above the sync mark looks the same.
    """
    history = store.manifest.history
    files = LogFiles(disk, paths.wal, history.cluster_id, history.timeline)
    mark_file = TwoSlotFile(disk, paths.sync_mark, node_files.encode_mark_slot, node_files.decode_mark)
    try:
        _, mark = mark_file.read()
        segments, _ = list_segments(files)
        chain, rule = examine(files, segments, Expected(mark, store.manifest.point))
    except Corrupt:  # the starting node repairs or reports its own files
        return False
    return rule.verdict is Verdict.INTACT and chain.end.index == last_index(store.log, history.timeline)


def _compare_in_cluster(
    disk: Disk, config: Config, store: _LocalStore, archive: Catalog, *, is_empty: bool
) -> DirectoryVerdict:
    """Compare the directory with the archive of its own cluster. A conflict is logged, and gives KEPT."""
    history = store.manifest.history
    paths = Paths(config.node.data_dir)
    directory = Directory(
        history,
        store.log,
        is_log_intact=partial(_is_log_intact, disk, paths, store),
        is_empty=is_empty,
        rivals=seen_rivals.read(disk, paths),
        uploaded_index=protection_note.uploaded_index(disk, config, history.timeline),
    )

    verdict = judge_directory(directory, archive)
    if isinstance(verdict, Conflict):
        _log_conflict(config, verdict)
        return DirectoryVerdict.KEPT
    return verdict


def _log_conflict(config: Config, conflict: Conflict) -> None:
    log.error(
        "%s conflicts with %s, and starts as it is: %s; %s",
        config.node.data_dir,
        config.backup.protect,
        conflict.cause,
        conflict.remedy(repository_options(config.backup.protect, config.backup.encryption_key_file)),
    )
