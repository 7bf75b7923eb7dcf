"""Defines the query of a history, and finds its window: the range of the log between its bounds.

Each end of a window is a state of the store, given as the `Plan` of a restore to it (see bounds.py).
"""

from collections.abc import Sequence
from typing import NamedTuple

from neumann.backup.archive import timelines
from neumann.backup.archive.bound import BoundLike
from neumann.backup.archive.catalog import LogPart
from neumann.backup.archive.running import NOT_RUNNING, Running
from neumann.backup.restorable.path import CutPoint
from neumann.backup.restore.plan import Plan
from neumann.errors import ArchiveGap, BadInput
from neumann.format.history import HistoryRecord
from neumann.offline.changes.bounds import Planner, bound_of, leads_to
from neumann.offline.changes.filters import Filter
from neumann.offline.changes.selection import RowSelection
from neumann.offline.changes.spans import ReplaySpan, index_after_gaps, index_before_gaps
from neumann.progress import Progress


class HistoryQuery(NamedTuple):
    """The arguments of `Repository.history`."""

    selection: RowSelection
    filter: Filter
    since: BoundLike | None = None
    until: BoundLike = "latest"
    timeline: str = ""
    running: Running = NOT_RUNNING
    command_options: Sequence[str] = ()
    """Further options for the history command that a warning suggests, such as the repository."""

    @property
    def has_both_bounds(self) -> bool:
        return self.since is not None and self.until != "latest"


class LogWindow(NamedTuple):
    """The range of the log that a history reads, from `first` to `last`.

    Attributes:
        start: The state at which the history starts.
        restore: The restore that has undone `start`, if any.
        first: The state just after that restore, or else `start`.
        last: The state at which the history ends.
        span: All of the log from `first` to `last`. None for one row of any writer, which needs only parts of
            it (skipping.py).
        notes: Messages for the user, such as that the start was moved.
        index_before_gap: Where the log breaks off, if the default start was moved past a gap.
    """

    start: Plan
    restore: HistoryRecord | None
    first: Plan
    last: Plan
    span: ReplaySpan | None
    notes: list[str]
    index_before_gap: int | None = None

    def parts(self) -> list[LogPart]:
        """Return the log of `span`, without the entries between its backup and `first`."""
        assert self.span is not None
        index = self.first.path.cut.index
        return [
            part._replace(after_index=max(part.after_index, index))
            for part in self.span.parts
            if part.through_index > index
        ]


def find_window(planner: Planner, query: HistoryQuery, progress: Progress | None) -> LogWindow:
    """Plan the bounds of a query, and check the log between them."""
    is_one_row = query.selection.key is not None and not query.filter.writers
    last = planner.plan(query.until)
    end = last.path.cut

    notes: list[str] = []
    if query.since is None and is_one_row:
        start = planner.oldest(last)
    else:
        start, notes = planner.start_of_history(query.since, last)

    if leads_to(start.path.cut, end):
        restore = None
        first = start
    else:
        restore = _restore_between(start.path.cut, end)
        first = planner.at(end.history, restore.base_index)
    if is_one_row:
        return LogWindow(start, restore, first, last, span=None, notes=notes)

    if progress is not None:
        _scan_segments(first, last, progress)
    try:
        return LogWindow(start, restore, first, last, ReplaySpan.between(first, last), notes)
    except ArchiveGap as gap:
        # A forced recovery leaves a gap, which must not hide the rest of the day. But a start that the caller
        # chose is never moved: a revert would miss changes.
        resumed = index_after_gaps(planner.backups, first, last)
        if resumed is None:
            raise
        if query.since is not None or restore is not None:
            if not last.catalog.is_empty:
                gap.remedy = f"restore the missing files, or start after them, at index {resumed}"
            raise

        reached = index_before_gaps(first, last)
        first = planner.at(end.history, resumed)
        notes = [f"the history starts at index {resumed}, after a gap in the log: {gap.message}"]
        return LogWindow(
            start=first,
            restore=None,
            first=first,
            last=last,
            span=ReplaySpan.between(first, last),
            notes=notes,
            index_before_gap=reached,
        )


def _scan_segments(first: Plan, last: Plan, progress: Progress) -> None:
    """Download and check the segments between two states, and report the progress.

    This is the slow part of creating a `ReplaySpan`. The catalog keeps the downloads and the results for it.
    """
    catalog = last.catalog
    start, end = first.path.cut, last.path.cut

    # Each timeline from that of `start` to that of `end` contributes one range of indexes.
    stretches = timelines.stretches(end.history)[len(start.history.records) - 1 :]
    ranges = [
        (stretch.timeline, start.index + 1, min(stretch.fork_index, end.index)) for stretch in stretches
    ]
    total = sum(len(catalog.keys(*log_range)) for log_range in ranges)

    segments = (segment for log_range in ranges for segment in catalog.walk(*log_range, bodies=True))
    for done, segment in enumerate(segments, 1):
        catalog.scan(segment, bodies=True)
        progress(done, total)


def _restore_between(start: CutPoint, end: CutPoint) -> HistoryRecord:
    """Return the restore that undid the state at `start` on the way to `end`."""
    for record in end.history.records:
        if record.base_index >= start.index and record not in start.history.records:
            return record
    raise BadInput(
        f"neither the log nor a restore leads from {bound_of(start)} to {bound_of(end)}",
        remedy="choose an earlier start, or compare the two states with diff",
    )
