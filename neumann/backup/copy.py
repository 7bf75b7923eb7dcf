"""Copies a repository to a second location, transferring only what is missing there.

Afterwards the target can restore everything that the source could when the copy started. That includes the
partial segments at the end of each timeline, which stay partial forever if the cluster was lost. The
exceptions are what has expired at the target, and `backups_only`: see copy_selection.py.

Everything is verified in transit: the log by `archive/push.py`, and each backup by `upload.py`, which writes
the manifest last. A copy can therefore be killed, repeated, or run concurrently with another. It deletes
neither backups nor log at the target: `expire` runs separately in each repository.
"""

from __future__ import annotations

import contextlib
import logging
import posixpath
from collections.abc import Callable, Container, Iterable, Iterator
from functools import cache, partial
from typing import NamedTuple

import neumann.upgrade_guard_legacy  # noqa: F401
from neumann.backends.base import is_link_error
from neumann.backup import upload
from neumann.backup.archive import claim
from neumann.backup.archive.backups_only import has_archive
from neumann.backup.archive.backups_only import start as start_backups_only
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.compressed import explain
from neumann.backup.archive.ownership import require_own
from neumann.backup.archive.parts import PartBytes
from neumann.backup.archive.push import PushResult, push
from neumann.backup.archive.writer import read_intact
from neumann.backup.copy_check import check_latest
from neumann.backup.copy_selection import (
    Selection,
    Site,
    abandoned_latest,
    check_mode,
    newest_data_ns,
    select_all,
    select_backups,
)
from neumann.backup.files.backup_records import BackupRecords
from neumann.backup.files.check_records import READ, Check, read_checks, write_check
from neumann.backup.files.copy_records import CopyRun, last_success, record_copy
from neumann.backup.files.expired import track_expired
from neumann.backup.files.extent import missing_log, note_log
from neumann.backup.files.repository import BACKUP, CLUSTER, LOG, PIN, Backup, RepositoryFiles
from neumann.backup.files.retire import shared_writes
from neumann.backup.integrity import missing_backup, read_backup
from neumann.backup.manage import write_pin
from neumann.backup.restorable.losses import read_losses
from neumann.backup.retention import inventory, limits
from neumann.backup.tables import BackupTables
from neumann.backup.verify import Scope, verify
from neumann.env.files import read_file, size_of
from neumann.error_flags import END_OF
from neumann.errors import (
    BadInput,
    Corrupt,
    FormatTooNew,
    NeumannError,
    NotFound,
    RefusedByState,
    WrongHistory,
)
from neumann.format import history as history_format
from neumann.format import names
from neumann.format.ids import Timeline
from neumann.format.manifest import layout_digest
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.format.times import time_text
from neumann.progress import Progress
from neumann.remedy import admin_command, repository_options
from neumann.storage.wal.segment_file import End, SegmentScan, intact_frames, scan_part

_logger = logging.getLogger("neumann.backup")
_Work = dict[str, Callable[[], int | None]]
"""Transfers by backup id or file name. Each returns the bytes that it moved, or None for nothing to do."""
_PushLog = Callable[[str], PushResult]
"""Transfers the history file or sealed segment of this name."""
_FENCED = b"fenced at the source of this copy\n"
"""The content of a `.retired` marker that no operator asked for: see `select_backups`."""


class CopyResult(NamedTuple):
    """What a copy transferred to `location`: backups by id, and log files by name.

    `newest_backup` is the id of the newest backup that both repositories now have, or "". `problems` has an
    error for each backup or log file that is corrupt or incomplete at the source, and was not copied, and for
    each one that is known to be corrupt at the target, and was not replaced. So has a timeline that is
    retired only at the target, and one whose log has lost its end at the source, and a needed record that
    could not be read, and a backups-only copy whose `latest` a restore at the source has left behind.
    """

    location: str
    backups: tuple[str, ...]
    log_files: tuple[str, ...]
    moved_bytes: int
    newest_backup: str
    problems: tuple[NeumannError, ...]

    @property
    def ok(self) -> bool:
        """Whether everything was copied."""
        return not self.problems


def copy(
    source: RepositoryFiles,
    target: RepositoryFiles,
    clock: Callable[[], int],
    progress: Progress | None = None,
    *,
    backups_only: bool = False,
    start_over: bool = False,
    warn: Callable[[str], object] = _logger.warning,
) -> CopyResult:
    """Copy what the target lacks, or with `backups_only` the newest good backup and the pinned ones.

    Raises WrongHistory if the target belongs to another cluster, and RefusedByState if it is a copy in the
    other mode. It also refuses an empty directory that once had a copy, unless `start_over` is set.
    `progress` counts backups and log files. `warn` is called if `latest` cannot be restored from a full copy.
    """
    if _is_same(source, target):
        raise BadInput(f"cannot copy {source.location} to itself", remedy="name another location")
    recorded = source.record_names(BACKUP)
    backups, parts, listed = _list_source(source, with_parts=not backups_only)
    source_site = Site.of(source, backups)
    target_site = Site.of_target(target)
    was_empty = target_site.is_empty
    if was_empty and not start_over:
        _refuse_unmounted(source, target)
    selection = _prepare(source_site, target_site, listed, backups_only=backups_only)
    lost = read_losses(target)
    records = BackupRecords(target, read_checks(target), lost.backups, target.marked().corrupt)
    # A killed copy has not written its check.
    present = {backup.id for backup in target_site.backups if records.verdict(backup).is_verified}
    wanted = selection.backups - present - inventory.unfinished(source, backups)
    missing = {backup.id: backup for backup in reversed(backups) if backup.id in wanted}
    create = partial(upload.create, target, intact=set(), warn=cache(_logger.warning))  # It warns only once.

    def copy_backup(backup: Backup) -> int | None:
        if backup.id in selection.unverified:
            read_backup(source, backup)  # first: once it is at the target, it is `latest` there
        return _copy_backup(source, target, backup, clock, create, has_failed=records.has_failed(backup.id))

    work = _marker_work(source_site, target_site, selection)  # first: the markers decide what `latest` means
    work |= {name: partial(copy_backup, backup) for name, backup in missing.items()}
    corrupt = _corrupt_histories(target_site.catalog)
    written: list[SegmentScan] = []
    work |= _log_work(source, target, selection.log, corrupt, lost.segments, written.append)
    work |= _part_work(source, target, parts, expired=set(listed).difference(selection.log))
    moved, problems = _transfer(source, work, progress)
    for backup in selection.candidates:  # if the newest is bad, fall back to older ones
        if backup.id not in present and backup.id not in missing:
            missing[backup.id] = backup
            sizes, errors = _transfer(source, {backup.id: partial(copy_backup, backup)}, None)
            moved |= sizes
            problems += errors
        if backup.id in present or backup.id in moved:
            break
    problems += selection.problems
    present |= moved.keys() & missing.keys()
    unreadable = _copy_records(source, target, present)
    log_files = tuple(name for name in moved if name not in missing)
    if log_files and not problems:
        _remove_sealed_parts(target, parts, log_files)
        note_log(target)
    problems += unreadable
    problems += [corrupt[name] for name in sorted(corrupt.keys() - listed)]
    problems += _lost_at_source(source, listed, set(recorded) - {backup.id for backup in backups})
    if not backups_only:
        problems = explain(source_site.catalog.directory, listed, problems)
    problems += _reconcile_markers(source_site, target_site, selection)
    newest = next((backup.id for backup in backups if backup.id in present), "")
    afterwards = cache(
        lambda: Site.of_target(target, written) if moved or target_site.catalog.retired else target_site
    )
    if backups_only and not problems:
        problems += abandoned_latest(source_site, afterwards())
    data_ns = 0 if problems else newest_data_ns(afterwards())
    run = CopyRun(target.location, clock(), newest, data_ns)
    record_copy(source, run, len(problems), was_empty=was_empty)
    still_lost = lost._replace(backups=lost.backups.difference(moved))
    if not backups_only and (text := check_latest(source, target_site, afterwards, still_lost)):
        warn(text)
    copied = tuple(name for name in missing if name in moved)
    return CopyResult(target.location, copied, log_files, sum(moved.values()), newest, tuple(problems))


def _list_source(source: RepositoryFiles, *, with_parts: bool) -> tuple[list[Backup], PartBytes, list[str]]:
    """Return the source's backups, the content of its partial segments by name, and the names in wal/."""
    backups = source.backups()

    # Read the parts before listing the segments: the archiver removes a part once its segment is there.
    part_names = list(filter(names.parse_part, _log(source))) if with_parts else []
    parts = PartBytes()
    for name in part_names:
        if (data := _read_part(source, name)) is not None:
            parts[name] = data
    listed = _log(source)

    if not backups and not listed:
        raise NotFound(f"{source.location} has no backup and no log", remedy="check the location")
    _refuse_dangling(source, backups, set(part_names) - set(parts))
    return backups, parts, listed


def _prepare(source_site: Site, target_site: Site, listed: list[str], *, backups_only: bool) -> Selection:
    """Select what to copy, and set the target up for it. A refusal comes before the first write."""
    target = target_site.repository
    _check_owner(source_site.catalog, source_site.backups, target_site.catalog, target_site.backups, target)
    check_mode(source_site, target_site, is_backups_only=backups_only)
    selection = select_backups(source_site, target_site) if backups_only else None

    target.backend.probe(repair=True)  # both copies of the wrapped key, if it is encrypted
    if selection is None:
        if has_archive(listed) and not has_archive(target_site.catalog.names):
            with _suggesting_backups_only():  # Once the target has a backup, it would refuse that mode.
                target.backend.check_links()
        return select_all(source_site, target_site, listed, track_expired(target))
    start_backups_only(target.backend, next(iter(source_site.catalog.histories.values())))
    return selection


@contextlib.contextmanager
def _suggesting_backups_only() -> Iterator[None]:
    """Add advice to an error about hard links: the log needs them at the target, but backups do not."""
    advice = "to copy without the log, use --backups-only (in Python, backups_only=True) on an empty location"
    try:
        yield
    except RefusedByState as error:
        if is_link_error(error):
            error.remedy = f"{error.remedy}; or, {advice}"
        raise
    except OSError as error:
        if is_link_error(error):
            error.strerror = f"{error.strerror}; {advice}"
        raise


def _transfer(
    source: RepositoryFiles, work: _Work, progress: Progress | None
) -> tuple[dict[str, int], list[NeumannError]]:
    """Run the transfers, and return the bytes that each moved, and the problems.

    One corrupt file stops no other.
    """
    moved: dict[str, int] = {}
    problems: list[NeumannError] = []
    for done, (name, transfer) in enumerate(work.items(), 1):
        try:
            if (size := transfer()) is not None:
                moved[name] = size
        except (Corrupt, FormatTooNew) as error:
            problems.append(error)
        except (FileNotFoundError, NotFound) as error:
            if not _has_expired(source, name):
                problems.append(Corrupt(f"{name} is incomplete in {source.location}: {error}"))
        if progress is not None:
            progress(done, len(work))
    return moved, problems


def _is_same(source: RepositoryFiles, target: RepositoryFiles) -> bool:
    """Return whether the source and the target are the same repository.

    Two providers can have buckets of the same name, and one bucket can have several endpoints. With a
    profile, only a file that is written on one side and appears on the other can tell.
    """
    if _resolved(source.location) != _resolved(target.location):
        return False
    if source.files.profile == target.files.profile:
        return True

    name = f"probe-{target.token.hex()}"
    target.backend.probe(repair=True)
    target.write_record(LOG, name, {})
    try:
        return name in source.record_names(LOG)
    finally:
        target.remove_record(LOG, name)


def _resolved(location: str) -> str:
    return posixpath.realpath(location) if location.startswith("/") else location


def _refuse_dangling(source: RepositoryFiles, backups: list[Backup], unread_parts: set[str]) -> None:
    """Raise RefusedByState if a part or backup of the source is a dangling symbolic link.

    A part or backup that is listed but could not be read was either just removed, or is a link.
    """
    unread = {f"{names.WAL}/{name}" for name in unread_parts}
    listed = {name for name in source.files.list(source.snapshots) if names.parse_snapshot(name)}
    unread |= {f"{names.SNAPSHOTS}/{name}" for name in listed - {backup.id for backup in backups}}
    for path in sorted(unread):
        source.refuse_dangling(path)


def _refuse_unmounted(source: RepositoryFiles, empty: RepositoryFiles) -> None:
    """Raise RefusedByState if the target is an empty directory that has, or may have, held a copy before.

    A copy into an empty mount point would fill the local disk, and count as the off-site copy.
    """
    if not empty.backend.capabilities.directories:
        return

    try:
        if (success := last_success(source, empty.location, _resolved)) is None:
            return
        evidence = f"a copy to it succeeded at {time_text(success.time_ns, 0)}"
    except Corrupt as error:
        evidence = f"it may have had a copy ({error.message})"
    raise RefusedByState(
        f"{empty.location} is empty, but {evidence}: it is probably not mounted",
        remedy="mount it; if its files are lost or it is a new disk, repeat the copy once with --start-over "
        "(in Python, start_over=True)",
        detail={"path": empty.location},
    )


def _check_owner(
    source_site: Catalog,
    backups: list[Backup],
    target_site: Catalog,
    held: list[Backup],
    target: RepositoryFiles,
) -> None:
    """Raise WrongHistory if the target has another cluster's files, or another backup under the same id."""
    if own := source_site.cluster_ids():
        owners = target_site.cluster_ids() or claim.owners(target.backend)
        require_own(target.location, owners - own, min(own), is_archiving=False)
    digests = {one.id: layout_digest(one.manifest) for one in backups if one.manifest is not None}
    for one in held:
        if one.manifest is not None and digests.get(one.id) not in (None, layout_digest(one.manifest)):
            remedy = "give each cluster its own repository"
            raise WrongHistory(f"{one.published.path} holds a different backup", remedy=remedy)


def _marker_work(source_site: Site, target_site: Site, selection: Selection) -> _Work:
    """Plan the transfers of the `.retired` marker files.

    There are none if an operator has reversed, only at the source, which of two conflicting timelines is
    retired. The target would have both retired, and lose the writes that they share. `_reconcile_markers`
    reports that.
    """
    by_operator = {
        timeline
        for timeline, is_fenced in _markers_only_at_target(source_site, target_site, selection)
        if not is_fenced
    }
    earlier = by_operator | (target_site.catalog.retired & selection.retired)
    if shared_writes(source_site.catalog, earlier, selection.retired):
        return {}
    markers = map(names.retired_name, sorted(selection.retired))
    return {
        name: partial(_copy_marker, source_site.repository, target_site.repository, name) for name in markers
    }


def _markers_only_at_target(
    source_site: Site, target_site: Site, selection: Selection
) -> Iterator[tuple[Timeline, bool]]:
    """Yield each timeline that only the target has retired, and whether a copy retired it as fenced."""
    retired = target_site.catalog.retired & source_site.catalog.histories.keys()
    for timeline in sorted(retired - source_site.catalog.retired - selection.retired):
        yield timeline, target_site.repository.read(f"{names.WAL}/{names.retired_name(timeline)}") == _FENCED


def _reconcile_markers(source_site: Site, target_site: Site, selection: Selection) -> list[WrongHistory]:
    """Remove outdated marker files, and return an error for each that an operator set only at the target.

    The marker file of a fenced timeline outlives the log that showed the fence, until a restore continues
    from that timeline.
    """
    errors = []
    for timeline, is_fenced in _markers_only_at_target(source_site, target_site, selection):
        if not is_fenced:
            errors.append(_retired_at_target_error(source_site.repository, target_site.repository, timeline))
        elif timeline in selection.current:
            target_site.repository.remove(f"{names.WAL}/{names.retired_name(timeline)}")
    return errors


def _retired_at_target_error(
    source: RepositoryFiles, target: RepositoryFiles, timeline: Timeline
) -> WrongHistory:
    """Build the error for a timeline that is retired only at the target.

    `latest` skips that timeline at the target, and its files expire. Only an operator knows which of the two
    repositories is right.
    """
    options = repository_options(target.location, target.key_file)
    undo = admin_command("timeline-retire", *options, "--undo", timeline)
    return WrongHistory(
        f"timeline {timeline} is retired in {target.location}, but not in {source.location}",
        remedy=f"to keep its writes, run: {undo}; then copy again; or, to discard them, retire it in both",
    )


def _lost_at_source(source: RepositoryFiles, listed: list[str], absent: set[str]) -> Iterator[NeumannError]:
    """Yield errors for the log and the backups that the source lacks, although its records name them.

    Its wal/ or snapshots/ may be an empty mount point. `absent` has the ids of the backups that had a record
    but were not listed when the copy started.
    """
    gaps = missing_log(source, listed)
    yield from (gap for gap in gaps if END_OF in gap.detail or isinstance(gap, Corrupt))
    for name in sorted(absent.intersection(source.record_names(BACKUP))):  # deletion removes the record first
        if not read_losses(source).has(source, error := missing_backup(source, name)):
            yield error


def _has_expired(source: RepositoryFiles, name: str) -> bool:
    """Return whether a backup or log file that disappeared during the copy was marked for deletion."""
    return not source.marked().paths.isdisjoint([f"{names.SNAPSHOTS}/{name}", f"{names.WAL}/{name}"])


# --- the log -------------------------------------------------------------------------------------


def _log(repository: RepositoryFiles) -> list[str]:
    return repository.files.list(f"{repository.location}/{names.WAL}")


def _read_part(repository: RepositoryFiles, name: str) -> bytes | None:
    """Read a partial segment, or return None if it is gone.

    It is read by its listed size, because a part that is cut short in transit would look complete.
    """
    try:
        return read_file(repository.files, f"{repository.location}/{names.WAL}/{name}")
    except FileNotFoundError:
        return None


def _corrupt_histories(catalog: Catalog) -> dict[str, NeumannError]:
    """Return the error for each corrupt history file, by name."""
    return {
        name: problem.error
        for problem in catalog.problems
        if isinstance(problem.error, Corrupt)
        and names.parse_history(name := posixpath.basename(problem.path))
    }


def _log_work(
    source: RepositoryFiles,
    target: RepositoryFiles,
    wanted: list[str],
    corrupt: Container[str],
    lost: Iterable[str],
    on_segment: Callable[[SegmentScan], object],
) -> _Work:
    """Plan the transfers of the `wanted` history files and sealed segments.

    `corrupt` names the target's corrupt history files, and `lost` the segments that a check has reported
    there.
    """
    push_log = partial(_push_log, source, target, on_segment)
    work: _Work = {
        name: partial(_replace_history, source, target, name) for name in wanted if name in corrupt
    }
    for name in _missing_log(source, target, wanted):
        work.setdefault(name, partial(_copy_log, push_log, name))
    return work | {name: partial(_copy_lost_log, push_log, target, name) for name in lost if name in wanted}


def _part_work(
    source: RepositoryFiles, target: RepositoryFiles, parts: PartBytes, expired: Container[str]
) -> _Work:
    """Plan the transfers of partial segments, except those that have `expired` at the target."""
    return {name: partial(_copy_part, source, target, name, parts) for name in parts if name not in expired}


def _missing_log(source: RepositoryFiles, target: RepositoryFiles, listed: list[str]) -> list[str]:
    """Return the history files, and then the segments, that the target lacks or has in another size.

    This includes those of which a killed copy left a temporary file, which the next push removes.
    """
    source_wal, target_wal = f"{source.location}/{names.WAL}", f"{target.location}/{names.WAL}"
    present = set(_log(target))
    leftovers = [name.removesuffix(names.TEMPORARY) for name in present if name.endswith(names.TEMPORARY)]
    present -= {name.rpartition(".")[0] for name in leftovers}

    may_be_partial = target.backend.capabilities.exact_sizes  # only there can `cp` have written
    histories = [name for name in listed if names.parse_history(name) is not None]
    segments = [name for name in listed if names.parse_segment(name) is not None]
    return [
        name
        for name in histories + segments
        if name not in present
        or (
            may_be_partial
            and size_of(source.files, f"{source_wal}/{name}") != size_of(target.files, f"{target_wal}/{name}")
        )
    ]


def _copy_log(push_log: _PushLog, name: str) -> int | None:
    return push_log(name).bytes


def _push_log(
    source: RepositoryFiles, target: RepositoryFiles, on_segment: Callable[[SegmentScan], object], name: str
) -> PushResult:
    """Verify and transfer one history file or sealed segment."""
    path, is_history = f"{source.location}/{names.WAL}/{name}", names.parse_history(name) is not None
    try:
        with _suggesting_backups_only():
            return push(
                source.files, path, target.folder(names.WAL), create=is_history, on_segment=on_segment
            )
    except RefusedByState as error:
        if error.detail.get("reason") != "open":
            raise

        # In a repository, a segment without a seal is corrupt, so it must not stop the copy of other files.
        raise Corrupt(error.message, remedy="copy it back from a node or another repository") from error


def _replace_history(source: RepositoryFiles, target: RepositoryFiles, name: str) -> int | None:
    """Overwrite a corrupt history file at the target with that of the source.

    While a history file is corrupt, the target accepts no segment of its timeline.
    """
    path = f"{source.location}/{names.WAL}/{name}"
    data = read_file(source.files, path)
    if history_format.decode(data, path).timeline != names.parse_history(name):
        raise Corrupt(f"{path} is the history of another timeline")
    target.write(f"{names.WAL}/{name}", data)
    return len(data)


def _copy_lost_log(push_log: _PushLog, target: RepositoryFiles, name: str) -> int | None:
    """Transfer a segment that a check of the target has reported as lost.

    If it is still corrupt there, this raises Corrupt, so that the other files are copied nevertheless.
    """
    remedy = "move it away, and copy again"
    try:
        with contextlib.suppress(FileNotFoundError):  # `push` would take a bad sector for an outage
            read_file(target.files, f"{target.location}/{names.WAL}/{name}")
    except Corrupt as error:
        raise Corrupt(error.message, remedy=remedy) from error
    try:
        pushed = push_log(name)
    except RefusedByState as error:
        raise Corrupt(error.message, remedy=remedy) from error
    return None if pushed.did == "there" else pushed.bytes


def _copy_marker(source: RepositoryFiles, target: RepositoryFiles, name: str) -> int | None:
    path = f"{names.WAL}/{name}"
    if target.read(path) is not None:
        return None
    data = source.read(path) or _FENCED
    target.write(path, data)
    return len(data)


def _copy_part(source: RepositoryFiles, target: RepositoryFiles, name: str, parts: PartBytes) -> int | None:
    """Copy the intact frames of a partial segment. Return their size, or None if the target has them.

    Raises Corrupt after the transfer if the rest of the file is more than a torn write.
    """
    path, data = f"{names.WAL}/{name}", parts[name]
    if len(data) <= SEGMENT_HEADER_BYTES:  # its first append is in progress, or was killed
        return None
    scanned = scan_part(data, f"{source.location}/{path}")
    data = data[: intact_frames(data, f"{source.location}/{path}").bytes]

    stored = target.read(path) or b""
    is_copied = stored.startswith(data)
    if not is_copied and not data.startswith(stored):
        raise RefusedByState(
            f"{target.location}/{path} differs from the file in {source.location}",
            remedy="if no other cluster writes there, move that file away and copy again",
        )
    if not is_copied:
        target.write(path, data)

    if scanned.end is End.BROKEN:
        raise Corrupt(scanned.corruption)
    return None if is_copied else len(data)


def _remove_sealed_parts(target: RepositoryFiles, current: Iterable[str], copied: Iterable[str]) -> None:
    """Remove the parts from earlier copies that a sealed segment has replaced.

    `current` names the source's parts, and `copied` the files just transferred. The parts of a corrupt
    segment are kept, because they may be the last intact copy of its entries.
    """
    if not any(map(names.parse_segment, copied)):
        return

    listed = _log(target)
    stale = {name for name in listed if names.parse_part(name)} - set(current)
    segments = sorted(filter(None, map(names.parse_segment, listed)))
    ends: dict[str, int] = {}
    for name in stale:
        part = names.parse_part(name)
        assert part is not None
        before = [one for one in segments if one[0] == part[0] and one[1] <= part[1]]
        if not before:
            continue

        path = f"{names.WAL}/{names.segment_name(*before[-1])}"
        if path not in ends:
            stored = read_intact(target.backend, path)
            ends[path] = intact_frames(stored.data, f"{target.location}/{path}").last.index if stored else 0
        if part[1] <= ends[path]:
            target.remove(f"{names.WAL}/{name}")


# --- backups -------------------------------------------------------------------------------------


def _copy_backup(
    source: RepositoryFiles,
    target: RepositoryFiles,
    backup: Backup,
    clock: Callable[[], int],
    create: Callable[[upload.Source, int], upload.Copied],
    *,
    has_failed: bool,
) -> int | None:
    """Transfer one backup, and return the number of bytes moved.

    Every byte is checked, so the target records the backup as verified. One that `has_failed` a check there
    must pass a check of its rows instead.
    """
    path, now_ns = backup.published.path, clock()
    manifest = read_file(source.files, f"{path}/{names.MANIFEST}")
    copied = create(upload.Source(manifest, BackupTables(source, path)), now_ns)
    _remove_partial_tables(target, backup)

    if has_failed:
        for problem in verify(target, Scope(backup=backup.id, record=True)).problems:
            raise problem
        return copied.moved_bytes

    timeline, index = str(copied.manifest.history.timeline), copied.manifest.point.index
    write_check(target, Check(backup.id, READ, now_ns, "", timeline, index, inventory.state_ns(backup)))
    return copied.moved_bytes


def _remove_partial_tables(target: RepositoryFiles, backup: Backup) -> None:
    """Remove the temporary files that a killed copy left of table files that are now in place."""
    folder = f"{names.SNAPSHOTS}/{backup.id}"
    listed = target.files.list(f"{target.location}/{folder}")
    stored = backup.tables.intersection(listed)
    for name in listed:
        if name.endswith(names.TEMPORARY) and name.removesuffix(names.TEMPORARY).rpartition(".")[0] in stored:
            target.remove(f"{folder}/{name}")


def _copy_records(source: RepositoryFiles, target: RepositoryFiles, backup_ids: set[str]) -> list[Corrupt]:
    """Copy the names and row counts of these backups, and pin them for at least as long as the source does.

    Returns the errors of the records that could not be read.
    """
    unreadable: list[Corrupt] = []
    for kind in (BACKUP, CLUSTER):
        at_source, at_target = source.records(kind), target.records(kind).good
        errors = at_source.unreadable
        if kind == CLUSTER and limits.CONFIG in at_source.corrupt and limits.CONFIG not in at_target:
            errors[limits.CONFIG] = at_source.corrupt[
                limits.CONFIG
            ]  # `expire` would apply the defaults there
        unreadable += errors.values()
        for name, record in at_source.good.items():
            if at_target.get(name) == record:
                continue
            if (kind, name) == (CLUSTER, limits.CONFIG):
                limits.record_without_lowering(target, record)
            elif kind == CLUSTER or name in backup_ids:
                target.write_record(kind, name, record)

    pins, target_pins = source.records(PIN), target.records(PIN)
    target_ends = inventory.pin_ends(target_pins)
    for name, until_ns in inventory.pin_ends(pins).items():
        if error := pins.unreadable.get(name) or target_pins.unreadable.get(name):
            unreadable.append(error)
        elif name in backup_ids and until_ns > target_ends.get(name, 0):
            write_pin(target, name, until_ns)
    return unreadable
