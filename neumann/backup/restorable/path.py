"""Finds the path from an archive to a target: a snapshot, and the log from there to the cut. Changes nothing.

The *cut* is the last entry that is restored. A *lineage* is a timeline with its ancestors, and a *stretch* is
the range of the log that one of them contributes, up to the *fork* at which the next one begins.

`find_path` chooses the newest snapshot that is not after the target, or the empty state if the archive has
the log from its start. It follows the log to the cut, across forks, and checks every byte of it. `plan.py`
checks the snapshot's tables. If the target can't be reached, an error reports what can be. A restore never
stops short of its target.

    BeyondArchive   the target is before the first snapshot, or after the archive's end
    ArchiveGap      something between the snapshot and the target is missing, or the timeline's history
    Corrupt         a needed file is corrupt, empty or short before the target
    WrongHistory    files of two clusters, or two timelines that took writes at one time (timelines.py)
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from neumann.backup.archive import timelines, writes
from neumann.backup.archive.catalog import Catalog, LogPart, describe_gap, restore_points
from neumann.backup.archive.contradiction import contradiction
from neumann.backup.archive.log_check import check_log
from neumann.backup.archive.reader import SegmentFile
from neumann.backup.archive.repairable import mark_repairable
from neumann.backup.archive.targets import LATEST, Target, TargetKind
from neumann.backup.archive.timelines import Position, Stretch
from neumann.backup.files.repository import without_deleted
from neumann.env.interfaces import Files
from neumann.error_flags import RESTORABLE_INDEX, TRUNCATION
from neumann.errors import (
    AccessDenied,
    ArchiveGap,
    BadInput,
    BeyondArchive,
    ColdObject,
    Corrupt,
    NeumannError,
    Unavailable,
    WrongHistory,
)
from neumann.format.frame import FrameHeader
from neumann.format.history import History, HistoryRecord, Seen
from neumann.format.ids import Configuration, LogPoint, Timeline
from neumann.format.limits import AUTOMATIC_LEVEL_MAX
from neumann.format.manifest import Archiving, Manifest
from neumann.format.times import time_text
from neumann.old_names import forwarded
from neumann.storage.snapshot.publish import list_published, table_path
from neumann.storage.wal.segment_file import End, SegmentScan

if not TYPE_CHECKING:  # pickles of releases up to 0.10.0 look for `Survey` here
    __getattr__ = partial(forwarded, __name__)


class Snapshot(NamedTuple):
    """A snapshot to begin with. `directory` has its tables, `kind` is for messages."""

    manifest: Manifest
    directory: str
    kind: str
    position: Position = (0, 0)


class Stop(NamedTuple):
    """Where to stop: after a position, after the last frame up to a time, or at the end of the log."""

    position: Position | None = None
    time_ns: int | None = None


class CutPoint(NamedTuple):
    """Where the restored state ends: after `index` on the last timeline of `history`. `chain` is the checksum
    of the log through the frame with that entry.

    `last_frame` is the last one with entries before the cut, None if the cut is the snapshot itself.
    `next_frame` is the first one with entries after it, None if the archive has none. Both are the same if
    the cut is inside a frame.
    """

    history: History
    index: int  # type: ignore[assignment]  # shadows tuple.index
    chain: int
    time_ns: int
    last_frame: tuple[SegmentFile, FrameHeader] | None
    next_frame: tuple[SegmentFile, FrameHeader] | None

    @property
    def is_inside_frame(self) -> bool:
        """Return whether the entries on both sides of the cut share a frame, and therefore a time."""
        return self.next_frame is not None and self.next_frame == self.last_frame


class RecoveryPath(NamedTuple):
    """From a snapshot through the log to a cut. `stretches` end with the cut's timeline or a descendant.

    `seen` has the highest number, index, term and time of the archive and the snapshots.
    """

    target: Target
    snapshot: Snapshot
    stretches: tuple[Stretch, ...]
    parts: tuple[LogPart, ...]
    cut: CutPoint
    seen: Seen
    rejected: tuple[WrongHistory, ...] = ()
    """The newer snapshots that the log contradicts."""
    note: str = ""
    """Why the archive's last segment is not used, if the path ends before it."""

    @property
    def origin(self) -> tuple[Timeline, int]:
        """Where the rows at the cut were written. The base of a timeline has the rows of the fork."""
        records = self.cut.history.records
        number, index = len(records) - 1, self.cut.index
        while number and index == records[number].base_index:
            index = records[number].fork_index
            number -= 1
        return records[number].timeline, index

    def ends_like(self, other: RecoveryPath) -> bool:
        """Whether both paths lead to the same entry of the same timeline. The index does not tell that,
        because an uncommitted tail may have another entry there than a snapshot."""
        is_same_position = (self.origin, self.cut.history) == (other.origin, other.cut.history)
        return is_same_position and self.cut.chain == other.cut.chain

    @property
    def entries(self) -> int:
        """How many log entries are replayed, those of clients and others."""
        return sum(part.through_index - part.after_index for part in self.parts)

    @property
    def log_bytes(self) -> int:
        """The size of the segment files that are read."""
        return sum(part.segment.bytes for part in self.parts)


@dataclass(slots=True)
class Reach:
    """How far the log leads towards a stop. If it is neither `complete` nor has an `error`, the archive ends
    before.

    `error` is what is missing or corrupt there, `note` a remark for the operator.
    """

    number: int
    """Which stretch the cursor is in. A stretch is one timeline's part of the history."""
    cursor: LogPoint
    """The end of the last frame that was followed. `time_ns` is its log time."""
    time_ns: int
    complete: bool = False
    error: NeumannError | None = None
    note: str = ""
    parts: list[LogPart] = field(default_factory=list)
    """The pieces of segments to replay, in order."""
    last_frame: tuple[SegmentFile, FrameHeader] | None = None
    next_frame: tuple[SegmentFile, FrameHeader] | None = None


class Window(NamedTuple):
    """States that can be restored: every entry from first to last, any time between the two times.

    If the entries lead across an operator's rollback, the listed times begin at that rollback. An earlier
    time means the timeline that was rolled back, which has windows of its own.

    Times are printed to the nanosecond: after a clock was set back, many writes share a millisecond.
    """

    timeline: str
    first_index: int
    last_index: int
    first_time_ns: int
    last_time_ns: int

    def __str__(self) -> str:
        begin = time_text(self.first_time_ns) if self.first_time_ns else "the beginning"
        end = time_text(self.last_time_ns)
        return f"{begin} .. {end} (index {self.first_index} .. {self.last_index}, timeline {self.timeline})"


def choose_lineage(catalog: Catalog, target: Target, timeline: str, running: str) -> list[Stretch]:
    """The timelines that lead to `target`. `timeline` is the operator's choice, and `running` that of a
    running cluster."""
    _check_one_cluster(catalog)
    return timelines.stretches(_history(catalog, target, timeline, running))


def latest_history(catalog: Catalog) -> History:
    """The timeline that `latest` means. Raises the error with which a restore would refuse to choose."""
    _check_one_cluster(catalog)
    return _history(catalog, LATEST, "", "")


def _check_one_cluster(catalog: Catalog) -> None:
    clusters = sorted(catalog.cluster_ids())
    if len(clusters) > 1:
        every = " and ".join(cluster.hex() for cluster in clusters)
        newest = {lineage.history.cluster_id: lineage.timeline for lineage in timelines.lineages_in(catalog)}
        choices = "; ".join(f"--timeline {newest[c]} of {c.hex()}" for c in clusters if c in newest)
        raise WrongHistory(
            f"the source holds files of {len(clusters)} clusters: {every}",
            remedy=f"name a directory that holds one cluster's files only, or which one is meant: {choices}",
            detail={"clusters": [cluster.hex() for cluster in clusters]},
        )


def _history(catalog: Catalog, target: Target, timeline: str, running: str) -> History:
    """The timeline that the target is on: the one that the operator named, or that the rule gives."""
    if timeline:
        return timelines.find_timeline(catalog.histories, timeline)
    orphans = {
        t
        for t in {*catalog.timelines} - catalog.histories.keys() - catalog.retired
        if catalog.last_to_begin(t)
    }
    if orphans:
        corrupt = [p for p in catalog.problems if p.timeline in orphans and not p.first_index]
        if corrupt:
            raise corrupt[0].error
        error = ArchiveGap(
            f"the parent of timeline {min(orphans)} is unknown: its history file is missing",
            remedy="copy the .history files too, or name a --timeline that is known",
        )
        raise mark_repairable(error, "history")
    if not catalog.histories:
        raise BeyondArchive("the source holds neither a log nor a snapshot", remedy="check its path")
    return timelines.lineage_of(catalog, target, running).history


def path_between_runs(
    catalog: Catalog, snapshots: Sequence[Snapshot], target: Target, stretches: list[Stretch]
) -> RecoveryPath | None:
    """The path to the fork, if the target is a time between two runs and the archive reaches that fork."""
    child = timelines.next_run(catalog, stretches[-1].timeline, target)
    if child is None:
        return None
    at_fork = Stop((len(stretches) - 1, child.records[-1].fork_index))
    # A backup at the base of the next run has the same rows, and may have outlived the log before it.
    at_base = Stop((len(stretches), child.base.index))
    for lineage, stop in ((stretches, at_fork), (timelines.stretches(child), at_base)):
        with contextlib.suppress(ArchiveGap, BeyondArchive):  # the caller reports where the log ends
            return find_path(catalog, snapshots, target, lineage, stop)
    return None


def find_path(
    catalog: Catalog,
    snapshots: Sequence[Snapshot],
    target: Target,
    stretches: list[Stretch],
    stop: Stop | None = None,
    *,
    bodies: bool = True,
) -> RecoveryPath:
    """The path to `target` along these timelines. The module lists the errors."""
    own = on_lineage(snapshots, stretches)
    stop = stop or _stop(catalog, stretches, target)
    usable = [snapshot for snapshot in own if _is_usable(snapshot, stop)]
    snapshot, rejected = newest_uncontradicted(catalog, usable)
    if snapshot is None:
        created = time_text(stretches[0].history.records[0].time_ns)
        what = f"{target.text} is before the first snapshot, and the cluster was created at {created}"
        raise next(iter(rejected), None) or _outside(catalog, snapshots, stretches, what)
    try:
        reach = follow_log(catalog, stretches, snapshot, stop, bodies=bodies)
        if not reach.complete:
            raise _refusal(catalog, snapshots, stretches, target, reach)
    except ColdObject:  # Retrieval from cold storage takes hours, so name the log and the snapshot.
        refs = snapshot.manifest.tables if snapshot.directory else ()
        tables = [table_path(catalog.disk, snapshot.directory, ref.digest) for ref in refs]
        catalog.require_warm(likely_segments(catalog, stretches, snapshot, stop), tables)
        raise
    history = stretches[reach.number].history
    last_frame = reach.last_frame
    if last_frame is None and reach.parts and bodies:
        last_frame = _last_frame(catalog, reach.parts[-1])
    cut = CutPoint(
        history, reach.cursor.index, reach.cursor.chain, reach.time_ns, last_frame, reach.next_frame
    )
    seen = _highest_seen(catalog, snapshots)
    return RecoveryPath(
        target, snapshot, tuple(stretches), tuple(reach.parts), cut, seen, tuple(rejected), reach.note
    )


def newest_uncontradicted(
    catalog: Catalog, snapshots: Sequence[Snapshot]
) -> tuple[Snapshot | None, list[WrongHistory]]:
    """The newest snapshot that the log does not contradict, and an error for each newer one."""
    rejected: list[WrongHistory] = []
    for snapshot in sorted(snapshots, key=lambda one: one.position, reverse=True):
        if (error := contradiction(catalog, snapshot.manifest)) is None:
            return snapshot, rejected
        rejected.append(error)
    return None, rejected


def on_lineage(snapshots: Sequence[Snapshot], stretches: list[Stretch]) -> list[Snapshot]:
    """The snapshots on this lineage, each with its position."""
    own = []
    for snapshot in snapshots:
        history = snapshot.manifest.history
        number = len(history.records) - 1
        index = snapshot.manifest.point.index
        if (
            number < len(stretches)
            and stretches[number].history == history
            and stretches[number].base.index <= index <= stretches[number].fork_index
        ):
            own.append(snapshot._replace(position=(number, index)))
    return own


def _is_usable(snapshot: Snapshot, stop: Stop) -> bool:
    if stop.position is not None:
        return snapshot.position <= stop.position
    began_ns = snapshot.manifest.time_ns or snapshot.manifest.history.records[0].time_ns
    return stop.time_ns is None or began_ns <= stop.time_ns


def _stop(catalog: Catalog, stretches: list[Stretch], target: Target) -> Stop:
    """Where to stop. Times are integer nanoseconds, so `before T` is `up to T - 1 ns`."""
    match target.kind:
        case TargetKind.LATEST:
            return Stop()
        case TargetKind.TIME:
            return Stop(time_ns=target.time_ns - target.exclusive)
        case TargetKind.INDEX:
            number, index = timelines.position_of_index(stretches, target.index)
            return Stop(position=(number, index - target.exclusive))
    number, index = _named(catalog, stretches, target.name)
    return Stop(position=(number, index - target.exclusive))


def _named(catalog: Catalog, stretches: list[Stretch], name: str) -> Position:
    positions: list[Position] = []
    names: set[str] = set()
    for number, stretch in enumerate(stretches):
        segments = catalog.walk(stretch.timeline, last=stretch.fork_index)
        for _, point, index, _ in restore_points(catalog, segments):
            if index <= stretch.fork_index:
                names.add(point)
                if point == name:
                    positions.append((number, index))
    if not positions:
        catalog.require_warm(catalog.cold())
        known = ", ".join(sorted(names)) or "none"
        what = f"the archive has no restore point {name!r}"
        if gaps := [str(error) for error in check_log(catalog, bodies=False).problems]:
            what += f", and not all of the log: {'; '.join(gaps)}"
        remedy = f"it has: {known}"
        if name.lower() == "now":
            remedy += "; the newest archived state is called latest"
        raise BeyondArchive(what, remedy=remedy)
    if len(positions) > 1:
        indexes = " and ".join(str(index) for _, index in positions)
        raise BadInput(
            f"there is more than one restore point {name!r}: at {indexes}",
            remedy="name one by --until-index",
            detail={"indexes": [index for _, index in positions]},
        )
    return positions[0]


def _last_frame(catalog: Catalog, part: LogPart) -> tuple[SegmentFile, FrameHeader]:
    headers = catalog.reader.headers(part.segment)
    return part.segment, next(h for h in reversed(headers) if h.first_index <= part.through_index)


def _highest_seen(catalog: Catalog, snapshots: Sequence[Snapshot]) -> Seen:
    seen = Seen()
    for segment in catalog.newest():
        scan = catalog.scan(segment, bodies=False)
        seen |= Seen(segment.timeline.counter, scan.last.index, scan.last.term, scan.last_time_ns)
    for snapshot in snapshots:
        point = snapshot.manifest.point
        seen |= Seen(0, point.index, point.term, snapshot.manifest.time_ns)
    for history in catalog.histories.values():
        seen |= Seen.of(history)
    return seen


def name_other_timeline(
    catalog: Catalog, snapshots: Sequence[Snapshot], target: Target, refusal: NeumannError
) -> None:
    """If another timeline has the entry or the name, add that to the remedy. A restore uses it only if the
    operator names it."""
    if target.kind not in (TargetKind.INDEX, TargetKind.NAME):
        return
    continued = _continued_timelines(catalog, snapshots)
    for lineage in reversed(timelines.lineages_in(catalog)):
        if lineage.timeline in continued:
            continue
        try:
            find_path(catalog, snapshots, target, timelines.stretches(lineage.history))
        except NeumannError:
            continue
        there = (
            f"timeline {lineage.timeline}, which was left by a restore, has it: --timeline {lineage.timeline}"
        )
        refusal.remedy = f"{there}; {refusal.remedy}" if refusal.remedy else there
        refusal.detail = {**refusal.detail, "timeline": str(lineage.timeline)}
        return


def name_current_windows(
    catalog: Catalog, snapshots: Sequence[Snapshot], chosen: History, running: str, refusal: BeyondArchive
) -> None:
    """A time selects the timeline that was current then, whose files may be gone. So its refusal also lists
    what the timeline of `latest` can restore."""
    if others := [side for side in timelines.latest_sides(catalog, running) if side != chosen]:
        refusal.remedy = _recoverable(catalog, snapshots, chosen, *others)


def _continued_timelines(catalog: Catalog, snapshots: Sequence[Snapshot]) -> set[Timeline]:
    """The timelines whose log and snapshots all lie on the lineage of a child."""
    ends = {timeline: writes.last_index(catalog, timeline) for timeline in catalog.histories}
    for snapshot in snapshots:
        timeline = snapshot.manifest.history.timeline
        ends[timeline] = max(ends[timeline], snapshot.manifest.point.index)
    forks = (history.records[-1] for history in catalog.histories.values())
    return {fork.parent for fork in forks if fork.parent and ends.get(fork.parent, 0) <= fork.fork_index}


def _refusal(
    catalog: Catalog, snapshots: Sequence[Snapshot], stretches: list[Stretch], target: Target, reach: Reach
) -> NeumannError:
    if reach.error is not None:
        if target.kind is TargetKind.LATEST:
            reach.error.detail[RESTORABLE_INDEX] = reach.cursor.index
        if isinstance(reach.error, ArchiveGap):
            reach.error.remedy = (
                f"{_recoverable(catalog, snapshots, stretches[-1].history)}; or restore the missing files"
            )
            if reach.note:
                reach.error.remedy += f"; {reach.note}"
                reach.error.detail[TRUNCATION] = reach.note
        return reach.error
    end = time_text(reach.time_ns) if reach.time_ns else "the empty initial state"
    what = f"{target.text} is after the archive's end, {end} (index {reach.cursor.index})"
    refusal = _outside(catalog, snapshots, stretches, f"{what}; {reach.note}" if reach.note else what)
    if reach.note:
        refusal.detail[TRUNCATION] = reach.note
    return refusal


def _outside(
    catalog: Catalog, snapshots: Sequence[Snapshot], stretches: list[Stretch], what: str
) -> BeyondArchive:
    return BeyondArchive(what, remedy=_recoverable(catalog, snapshots, stretches[-1].history))


def _recoverable(catalog: Catalog, snapshots: Sequence[Snapshot], *histories: History) -> str:
    restorable = dict.fromkeys(
        one for history in histories for one in listed_windows(catalog, snapshots, history)
    )
    return "recoverable: " + (", ".join(map(str, restorable)) or "nothing: there is no base snapshot")


def follow_log(
    catalog: Catalog, stretches: Sequence[Stretch], snapshot: Snapshot, stop: Stop, *, bodies: bool
) -> Reach:
    """Follow the log from a snapshot, which is not after `stop`.

    With `bodies` every byte is checked, otherwise the headers of frames. Gaps and corruption are in the
    result.
    """
    manifest = snapshot.manifest
    reach = Reach(snapshot.position[0], manifest.point, manifest.time_ns)
    likely = list(likely_segments(catalog, stretches, snapshot, stop))
    if bodies:
        catalog.require_warm(likely)
    catalog.prefetch_scans(likely, bodies=bodies)
    while reach.error is None and not reach.complete:
        if stop.position is not None and (reach.number, reach.cursor.index) >= stop.position:
            reach.complete = True
            _find_next_frame(catalog, stretches, reach)
        elif reach.cursor.index >= stretches[reach.number].fork_index:
            reach.number += 1
            reach.cursor = stretches[reach.number].base
            reach.next_frame = None
        elif (
            segment := _segment_at(catalog, stretches[reach.number], reach.cursor.index + 1, bodies)
        ) is None:
            _end(catalog, stretches, stop, reach)
            break
        elif not _add_segment(catalog, stretches, segment, stop, bodies, reach):
            break
    return reach


def likely_segments(
    catalog: Catalog, stretches: Sequence[Stretch], snapshot: Snapshot, stop: Stop
) -> Iterator[tuple[Timeline, int]]:
    """The segments between snapshot and stop, chosen by their names and first times."""
    index = snapshot.manifest.point.index
    last_number, last_index = stop.position or (len(stretches) - 1, stretches[-1].fork_index)
    for number in range(snapshot.position[0], last_number + 1):
        stretch = stretches[number]
        last = min(stretch.fork_index, last_index) if number == last_number else stretch.fork_index
        if stop.time_ns is not None:
            last = min(last, catalog.index_after(stretch.timeline, stop.time_ns, index + 1) - 1)
        if index < last:
            yield from catalog.keys(stretch.timeline, index + 1, last)
        index = 0


def _segment_at(catalog: Catalog, stretch: Stretch, index: int, bodies: bool = False) -> SegmentFile | None:
    """The segment that has this entry, or that would have it if it were not corrupt."""
    segment = catalog.last_to_begin(stretch.timeline, index, bodies=bodies)
    if segment is None:
        return None
    if segment.first_index < index and catalog.scan(segment, bodies=False).last.index < index:
        return None
    return segment


def _add_segment(
    catalog: Catalog,
    stretches: Sequence[Stretch],
    segment: SegmentFile,
    stop: Stop,
    bodies: bool,
    reach: Reach,
) -> bool:
    """Follow the log through one segment. False if the archive ends in it."""
    stretch = stretches[reach.number]
    scan = catalog.scan(segment, bodies=bodies)
    is_partial = catalog.reader.is_partial(segment)
    if is_partial and scan.last.index <= reach.cursor.index:
        _end(catalog, stretches, stop, reach)
        return False
    if scan.end is End.OPEN and not is_partial:
        reach.note = (
            f"{segment.path} has lost its end or was copied while it was open; it is not used, "
            "because its entries may never have been committed"
        )
        _end(catalog, stretches, stop, reach)
        return False
    last_index = stretch.fork_index
    if stop.position is not None and stop.position[0] == reach.number:
        last_index = min(last_index, stop.position[1])
    ends_in_time = stop.time_ns is None or scan.last_time_ns <= stop.time_ns
    needs_all_frames = scan.last.index <= last_index and ends_in_time
    if needs_all_frames and segment.first_index == reach.cursor.index + 1:
        if segment.previous != reach.cursor:
            reach.error = _discontinuity(segment, reach.cursor)
        else:
            _add_all_frames(segment, scan, reach)
    else:
        _add_part(catalog, segment, last_index, stop, reach)
    ends_well = scan.end is End.SEALED or is_partial  # a later part may replace the end of a corrupt one
    needs_more = not reach.complete and reach.cursor.index < stretch.fork_index
    if reach.error is None and needs_more and needs_all_frames and not ends_well:
        _end_corrupt(scan, stop, reach)
    return True


def _add_all_frames(segment: SegmentFile, scan: SegmentScan, reach: Reach) -> None:
    """Add all frames of a segment. Only the last segment's last frame matters, so it is looked up later."""
    if scan.last.index > reach.cursor.index:
        reach.parts.append(LogPart(segment, reach.number, reach.cursor.index, scan.last.index))
        reach.cursor, reach.time_ns = scan.last, scan.last_time_ns
        reach.last_frame = None


def _add_part(catalog: Catalog, segment: SegmentFile, last_index: int, stop: Stop, reach: Reach) -> None:
    """Advance `reach` through a segment of which only some frames are needed, up to an index or a time."""
    headers = catalog.reader.headers(segment)
    after = reach.cursor
    if segment.first_index == after.index + 1:
        is_joined = segment.previous == after
    else:
        is_joined = any(header.end == after for header in headers)
    if not is_joined:
        reach.error = _discontinuity(segment, after)
        return
    for header in headers:
        if header.first_index <= after.index:
            continue
        if header.first_index > last_index:
            reach.next_frame = (segment, header)
            break
        if stop.time_ns is not None and header.time_ns > stop.time_ns:
            reach.next_frame = (segment, header)
            reach.complete = True
            break
        reach.last_frame = (segment, header)
        reach.time_ns = header.time_ns
        reach.cursor = header.end
        if header.last_index > last_index:
            reach.cursor = header.end._replace(index=last_index)
            reach.next_frame = (segment, header)
            break
    if reach.cursor.index > after.index:
        reach.parts.append(LogPart(segment, reach.number, after.index, reach.cursor.index))


def _end(catalog: Catalog, stretches: Sequence[Stretch], stop: Stop, reach: Reach) -> None:
    """No segment continues the log. Decide whether that is the stop, a gap, or the archive's end."""
    stretch, wanted = stretches[reach.number], reach.cursor.index + 1
    if stop.time_ns == reach.time_ns:
        reach.complete = True
        return
    problem = catalog.problem_at(stretch.timeline, wanted)
    broken = _broken_at(catalog, stretch, wanted)
    later = [
        first for first in catalog.first_indexes(stretch.timeline) if wanted < first <= stretch.fork_index
    ]
    is_last = reach.number + 1 == len(stretches)
    if problem is not None:
        reach.error = problem.error
        if reach.cursor.index and not problem.error.remedy:
            problem.error.remedy = f"what is before it can be reached: --until-index {reach.cursor.index}"
    elif broken is not None:
        _end_corrupt(broken, stop, reach)
    elif (stretch.timeline, wanted) in catalog.cold():
        reach.error = _cold_error(catalog, (stretch.timeline, wanted))
    elif later:
        reach.error = ArchiveGap(describe_gap(stretch.timeline, wanted, min(later) - 1))
    elif not is_last:
        reach.error = ArchiveGap(describe_gap(stretch.timeline, wanted, stretch.fork_index))
    else:
        reach.complete = stop == Stop()


def _cold_error(catalog: Catalog, segment: tuple[Timeline, int]) -> NeumannError:
    try:
        catalog.require_warm([segment])
    except ColdObject as error:
        return error
    return Unavailable("a segment has just been thawed", remedy="run the command again")


def _end_corrupt(scan: SegmentScan, stop: Stop, reach: Reach) -> None:
    """The rest of a segment can't be read. The frames before the corruption are good, and may be enough."""
    if stop.time_ns == reach.time_ns or stop.position == (reach.number, reach.cursor.index):
        reach.complete = True
        return
    good = f"what is before it can be reached: --until-index {scan.last.index}"
    if scan.last_time_ns:
        good += f" or --until {time_text(scan.last_time_ns)}"
    reach.error = Corrupt(scan.corruption, remedy=f"copy that file again; {good}")


def _broken_at(catalog: Catalog, stretch: Stretch, index: int) -> SegmentScan | None:
    """The corrupt segment that probably had this entry."""
    before = catalog.last_to_begin(stretch.timeline, index)
    if before is None:
        return None
    scan = catalog.scan(before, bodies=False)
    return scan if scan.end is End.BROKEN else None


def _discontinuity(segment: SegmentFile, cursor: LogPoint) -> WrongHistory:
    return WrongHistory(
        f"{segment.path} does not continue the log that ends at index {cursor.index}, term {cursor.term}: "
        "they are of different histories",
        remedy="move the files of other clusters and timelines out of the source, and keep them",
        detail={"reason": "discontinuity"},
    )


def _find_next_frame(catalog: Catalog, stretches: Sequence[Stretch], reach: Reach) -> None:
    """Find the first frame after a cut at the end of a segment or of the snapshot."""
    if reach.next_frame is not None:
        return
    segment = _segment_at(catalog, stretches[reach.number], reach.cursor.index + 1, bodies=True)
    if segment is None:
        return
    later = [h for h in catalog.reader.headers(segment) if h.last_index > reach.cursor.index]
    if later:
        reach.next_frame = (segment, later[0])


def listed_windows(catalog: Catalog, snapshots: Sequence[Snapshot], history: History) -> list[Window]:
    """Return the `windows` as they are shown to an operator: see `start_at_rollback`."""
    rollbacks = timelines.last_rollbacks(catalog)
    return [
        start_at_rollback(one, history.timeline, rollbacks) for one in windows(catalog, snapshots, history)
    ]


def start_at_rollback(
    window: Window, timeline: Timeline, rollbacks: Mapping[Timeline, HistoryRecord]
) -> Window:
    """Move the first time of a window of `timeline` to the last rollback that the window leads across.

    Suppose that a cluster stops at 11:00, and is rolled back to 10:00 at 12:00. The new timeline has the
    entries from before 10:00, but 10:30 means the old timeline, and 11:30 is refused. So its window begins at
    12:00 (R14). `rollbacks` is the result of `timelines.last_rollbacks`.
    """
    rollback = rollbacks.get(timeline)
    while rollback is not None:
        if rollback.base_index < window.last_index and rollback.time_ns <= window.last_time_ns:
            return window._replace(first_time_ns=max(window.first_time_ns, rollback.time_ns))
        # The window has no entry after this rollback, but may lead across an earlier one.
        assert rollback.parent is not None
        rollback = rollbacks.get(rollback.parent)
    return window


def windows(catalog: Catalog, snapshots: Sequence[Snapshot], history: History) -> list[Window]:
    """What can be restored along this lineage, oldest first."""
    stretches = timelines.stretches(history)
    spans = windows_from(catalog, stretches, on_lineage(snapshots, stretches))
    return [window for window in spans if window.last_index]


def windows_from(catalog: Catalog, stretches: list[Stretch], bases: list[Snapshot]) -> list[Window]:
    """The windows that begin at these snapshots, including one that has only the empty initial state."""
    spans: list[tuple[Window, Position]] = []
    for snapshot in sorted(bases, key=lambda s: s.position):
        if (spans and snapshot.position <= spans[-1][1]) or contradiction(catalog, snapshot.manifest):
            continue
        reach = follow_log(catalog, stretches, snapshot, Stop(), bodies=False)
        window = Window(
            str(stretches[reach.number].timeline),
            snapshot.manifest.point.index,
            reach.cursor.index,
            snapshot.manifest.time_ns,
            reach.time_ns,
        )
        spans.append((window, (reach.number, reach.cursor.index)))
    return [window for window, _ in spans]


def latest_refusal(catalog: Catalog, snapshots: Sequence[Snapshot], history: History) -> NeumannError | None:
    """Why a restore to the end of this lineage would be refused, None if it would not. Reads headers only."""
    stretches = timelines.stretches(history)
    newest, rejected = newest_uncontradicted(catalog, on_lineage(snapshots, stretches))
    if newest is None:
        return next(iter(rejected), None) or _outside(
            catalog, snapshots, stretches, f"there is no base snapshot for timeline {history.timeline}"
        )
    reach = follow_log(catalog, stretches, newest, Stop(), bodies=False)
    return None if reach.complete else _refusal(catalog, snapshots, stretches, LATEST, reach)


def outline_latest(catalog: Catalog, snapshots: Sequence[Snapshot], history: History) -> RecoveryPath:
    """The path to the end of this lineage, for a check. Reads headers only, and may omit `cut.last_frame`."""
    return find_path(catalog, snapshots, LATEST, timelines.stretches(history), bodies=False)


def snapshots_in(
    disk: Files, directory: str, only: Sequence[str] | None = None
) -> tuple[list[Snapshot], list[str]]:
    """(usable snapshots, a note for each other one) of a directory, or of `only` some names in it. "" has
    none."""
    snapshots, notes = [], []
    listed = list_published(disk, directory, only) if directory else []
    with contextlib.suppress(AccessDenied, OSError):  # A restore needs no records: the notes then stay.
        listed = without_deleted(disk, directory, listed)
    for published in listed:
        if published.complete and published.manifest is not None:
            snapshots.append(Snapshot(published.manifest, published.path, "snapshot"))
        else:
            notes.append(f"{published.path} is not used: {published.corruption}")
    return snapshots, notes


def empty_snapshots(catalog: Catalog, snapshots: Sequence[Snapshot], block_bytes: int) -> list[Snapshot]:
    """The empty state of each cluster that began without data, if the archive begins there too, or if there
    is nothing else to begin with."""
    roots = {h.records[0]: h.cluster_id for h in catalog.histories.values() if h.records[0].base_index == 0}
    archived = {h.records[0] for h in catalog.histories.values() if _begins_at_root(catalog, h)}
    return [
        Snapshot(empty_state(History(cluster_id, (first,)), block_bytes), "", "the empty initial state")
        for first, cluster_id in roots.items()
        if not snapshots or first in archived
    ]


def _begins_at_root(catalog: Catalog, history: History) -> bool:
    """Whether the archived log of this timeline begins with the first entry of its whole lineage.

    A run that is killed at its start leaves a timeline without log, and the next restore of `latest` forks
    at its base. A retired ancestor proves nothing: it may have had later writes, whose log has expired.
    """
    has_no_earlier_entry = all(
        child.fork_index == parent.base_index
        and child.follows_latest
        and parent.timeline not in catalog.retired
        for parent, child in pairwise(history.records)
    )
    return has_no_earlier_entry and history.base.index + 1 in catalog.first_indexes(history.timeline)[:1]


def empty_state(history: History, block_bytes: int) -> Manifest:
    """The state before the first entry. Its members don't matter: a restore replaces them. Only the
    markers in the log may raise its feature level."""
    level = AUTOMATIC_LEVEL_MAX
    return Manifest(
        history, history.base, 0, Configuration(), None, Archiving(), (), None, level, block_bytes
    )
