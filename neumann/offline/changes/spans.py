"""Checks and replays spans: ranges of the archived log between two states.

A replay starts from a backup, which it reads directly from the repository, and reports each entry that had an
effect to an observer (trace.py). A state is given as the `Plan` of a restore to it. Its lineage is its
timeline together with that timeline's ancestors, and a span may cross from one of those to the next.
"""

from collections.abc import Iterator, Sequence
from typing import Self

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import describe_gap
from neumann.backup.archive.timelines import Position
from neumann.backup.restorable.log_walk import Stop, follow_log
from neumann.backup.restorable.path import Snapshot, on_lineage
from neumann.backup.restore.plan import Plan
from neumann.env.scratch import scratch_directory
from neumann.errors import ArchiveGap
from neumann.offline.changes.bounds import remedy_without_log
from neumann.offline.changes.dependencies import needed_entries
from neumann.offline.changes.selection import RowSelection
from neumann.offline.changes.trace import Observer, TracedReplay
from neumann.offline.in_place import BackupRows, InPlaceReader
from neumann.progress import Progress
from neumann.storage.store.view import View


class ReplaySpan:
    """The log after `start_index` up to `end`, on the lineage of the plan `last`.

    Its replay begins at the snapshot `base`, which is not after `start_index`. The constructor raises
    ArchiveGap or Corrupt unless all of that log is intact, even if the states at both ends can be restored.

    Attributes:
        parts: The ranges of segments to replay, from `base` on.
        entries: The number of entries in `parts`.
    """

    def __init__(self, last: Plan, base: Snapshot, start_index: int, end: Position) -> None:
        stretch_number, end_index = end
        self._catalog = last.catalog
        self._base = base
        self._start_index = start_index
        self._stretches = timelines.stretches(last.path.cut.history)
        self._history = self._stretches[stretch_number].history

        reach = follow_log(last.catalog, self._stretches, base, Stop(position=end), bodies=True)
        if not reach.complete:
            error = reach.error or ArchiveGap(
                describe_gap(self._history.timeline, reach.cursor.index + 1, end_index)
            )
            if last.catalog.is_empty:
                error.remedy = f"no log is archived here: {remedy_without_log(last)}"
            error.remedy = (
                error.remedy or "restore the missing files, or choose both bounds on one side of them"
            )
            raise error

        self.parts = reach.parts
        self.entries = sum(part.through_index - part.after_index for part in reach.parts)

    @classmethod
    def between(cls, first: Plan, last: Plan) -> Self:
        """Return the span from the state of `first` to that of `last`, which must descend from it."""
        return cls(last, first.path.snapshot, first.path.cut.index, position_of(last))

    def replay(
        self, reader: InPlaceReader, observer: Observer, progress: Progress, selection: RowSelection | None
    ) -> tuple[View, View]:
        """Replay the span, and return views of the rows at both ends, which read from the repository.

        See `replay_spans` for the effect of `selection`.
        """
        base = [BackupRows(reader, self._base)]
        needed = None
        if selection is not None and self._base.manifest.tables:
            needed = needed_entries(self._catalog, self.parts, self._start_index, selection)

        with scratch_directory() as directory:
            replay = TracedReplay(
                reader.env.disk,
                directory,
                self._base.manifest,
                self._stretches,
                reader.cache,
                base,
                self._start_index,
                observer,
                needed,
            )
            replay.run(self._catalog, self.parts, self._history, progress)
            return replay.views()


def position_of(plan: Plan) -> Position:
    """Return where a plan's state is on its lineage: the number of ancestor timelines, and the index."""
    cut = plan.path.cut
    return len(cut.history.records) - 1, cut.index


def index_before_gaps(first: Plan, last: Plan) -> int:
    """Return the last index that the log from `first` reaches on its way to `last`."""
    stretches = timelines.stretches(last.path.cut.history)
    stop = Stop(position=position_of(last))
    return follow_log(last.catalog, stretches, first.path.snapshot, stop, bodies=False).cursor.index


def index_after_gaps(backups: Sequence[Snapshot], first: Plan, last: Plan) -> int | None:
    """Return the index of the oldest backup after `first` whose log leads to `last`, or None."""
    stretches = timelines.stretches(last.path.cut.history)
    end = position_of(last)
    reached = first.path.cut.index
    for backup in sorted(on_lineage(backups, stretches), key=lambda snapshot: snapshot.position):
        index = backup.manifest.point.index
        if index > reached and backup.position <= end:
            reach = follow_log(last.catalog, stretches, backup, Stop(position=end), bodies=False)
            if reach.complete:
                return index
            # The other backups up to here would run into the same gap.
            reached = reach.cursor.index
    return None


def replay_spans(
    reader: InPlaceReader,
    spans: Sequence[ReplaySpan],
    observer: Observer,
    progress: Progress | None,
    selection: RowSelection | None,
) -> Iterator[tuple[View, View]]:
    """Replay the spans lazily, and yield the rows at both ends of each. `progress` counts all their entries.

    With a `selection`, the result is exact only for the selected rows that the span writes, and for the row
    of a selection with a key. That needs far fewer reads of the backup."""
    total = sum(span.entries for span in spans)
    finished = 0

    def report(done: int, _: int) -> None:
        if progress is not None and total:  # a callback may divide by the total
            progress(finished + done, total)

    report(0, total)
    for span in spans:
        yield span.replay(reader, observer, report, selection)
        finished += span.entries
