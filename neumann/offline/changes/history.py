"""Every applied change of one row, or of whole tables."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.adjacent import Wanted
from neumann.backup.restore.in_place import InPlaceReader
from neumann.backup.restore.path import CutPoint
from neumann.backup.restore.plan import Plan
from neumann.backup.restore.trace import AppliedEntry, Observer
from neumann.client.arguments import text
from neumann.client.undo.change import Change, RowState, kind_between
from neumann.client.undo.spool import SpooledList
from neumann.env.interfaces import Env
from neumann.errors import ArchiveGap, BadInput
from neumann.format.command import EXPIRY_TABLE, row_key, table_end
from neumann.format.history import HistoryRecord
from neumann.offline.changes.bounds import BoundLike, Planner, bound_of, leads_to
from neumann.offline.changes.compare import Comparison
from neumann.offline.changes.filters import Filter
from neumann.offline.changes.result import Extent, RowChanges
from neumann.offline.changes.selection import RowName, Selection, Write, written_rows
from neumann.offline.changes.skipping import spans_of_row
from neumann.offline.changes.spans import Span, index_after_gaps, replay_spans
from neumann.offline.changes.states import read_state
from neumann.offline.changes.transactions import Transactions
from neumann.progress import Progress

Consumer = Callable[[list[Change], list[str]], None]
"""Gets the selected changes of one entry, and the table of each other row that it wrote. A restore has no
limit on its size, so each of its changes comes alone."""

_RECORDS = row_key(EXPIRY_TABLE, "")
_ROWS_WORTH_A_SCAN = 1000


class Query(NamedTuple):
    """The arguments of `Repository.history`. `running` is the timeline of a running cluster."""

    selection: Selection
    filter: Filter
    since: BoundLike | None = None
    until: BoundLike = "latest"
    timeline: str = ""
    running: str = ""


def history(env: Env, files: RepositoryFiles, query: Query, progress: Progress | None = None) -> RowChanges:
    """See `Repository.history`."""
    changes = SpooledList(list[Change])
    transactions = Transactions()

    def consume(selected: list[Change], others: list[str]) -> None:
        changes.extend(selected)
        if selected[0].kind != "expired":
            transactions.add(selected[0].index, [(change.table, change.key) for change in selected], others)

    return RowChanges(
        changes,
        read_history(env, files, query, consume, progress),
        transactions,
        {},
        query.filter.where_fields,
    )


def read_history(
    env: Env, files: RepositoryFiles, query: Query, consume: Consumer, progress: Progress | None
) -> Extent:
    """Pass the selected changes to `consume`, oldest first."""
    selection = query.selection
    tracer = _Tracer(query, consume)
    with Planner(env, files, text("timeline", query.timeline), query.running) as planner:
        last = planner.plan(query.until)
        notes: list[str] = []
        if query.since is None and selection.key is not None:
            first = planner.oldest(last)
        else:
            first, notes = planner.start_of_history(query.since, last)
        start = first.path.cut
        end = last.path.cut
        reader = InPlaceReader(env, last)
        if not leads_to(start, end):
            restore = _restore_between(start, end)
            restored = planner.at(end.history, restore.base_index)
            for row, before, after in _undone_rows(planner, reader, first, restored, selection):
                if _differ(before, after):
                    index, time_ns = restore.base_index, restore.time_ns
                    tracer.offer([Change(*row, before, after, "restored", 1, index, time_ns)], [])
            first = restored
        if selection.key is None:
            try:
                spans = [Span.between(first, last)]
            except ArchiveGap as gap:
                # A forced recovery leaves a gap, which must not hide the rest of the day. But a start that
                # the caller chose is never moved: a revert would miss changes.
                resumed = index_after_gaps(planner.backups, first, last)
                if resumed is None:
                    raise
                if query.since is not None or not leads_to(start, end):
                    gap.remedy = f"restore the missing files, or start after them, at index {resumed}"
                    raise
                first = planner.at(end.history, resumed)
                start, spans = first.path.cut, [Span.between(first, last)]
                notes = [f"the history starts at index {resumed}, after a gap in the log: {gap.message}"]
        else:
            spans = spans_of_row(reader, planner.backups, first, last, *selection.row)
        replays = replay_spans(
            reader, spans, Observer(selection.is_concerned, tracer.observe), progress, selection
        )
        [(_, last_rows)] = islice(replays, len(spans) - 1, None)
        notes += selection.notes(last_rows)
    if tracer.rejected and not tracer.accepted:
        notes.append(f"the filter matches none of the changes in this window ({tracer.rejected:,})")
    return Extent(bound_of(start), bound_of(end), end.history.cluster_id.hex(), tuple(notes))


class _Tracer:
    """Turns entries into changes, and passes on those that the filter accepts."""

    def __init__(self, query: Query, consume: Consumer) -> None:
        self.accepted = 0
        self.rejected = 0
        self._selection = query.selection
        self._filter = query.filter
        self._consume = consume
        self._records = _ExpiryRecords()

    def observe(self, entry: AppliedEntry) -> None:
        written = written_rows(entry)
        # The history of one row skips parts of the log, so it does not see every record.
        may_expire = self._selection.key is not None or self._records.may_exist(entry)
        rows = sorted(self._selection.among(written))
        if not rows:
            return
        earlier = entry.before_many(Wanted(row_key(*rows[0]), row_key(*rows[-1]), len(rows)))
        changes = []
        for row in rows:
            table, key = row
            write = written.pop(row)
            before = read_state(earlier, entry.history, table, key, may_expire)
            if write is Write.PUT_EXPIRY:
                after = read_state(entry.after, entry.history, table, key)
            else:
                after = RowState(*entry.written[row_key(table, key)]) if write is Write.PUT else RowState()
            if _differ(before, after):
                kind = "expired" if write is Write.EXPIRE else kind_between(before, after)
                changes.append(Change(table, key, before, after, kind, 1, entry.index, entry.time_ns))
        if changes:
            self.offer(changes, [table for table, _ in written])

    def offer(self, changes: list[Change], others: list[str]) -> None:
        if self._filter.accepts_all:
            self._consume(changes, others)
            return
        selected = []
        for change in changes:
            if self._filter.accepts(change):
                selected.append(change)
            else:
                others.append(change.table)
                self.rejected += 1
        if selected:
            self.accepted += len(selected)
            self._consume(selected, others)


class _ExpiryRecords:
    """Finds out whether rows need a lookup of their expiry, which costs as much as that of their value."""

    def __init__(self) -> None:
        self._rows = 0
        self._exist: bool | None = None

    def may_exist(self, entry: AppliedEntry) -> bool:
        """Call this for each entry of one replay that writes a selected row or any expiry record."""
        if self._exist:
            return True
        for address in entry.written:
            if address.startswith(_RECORDS):
                self._exist = True
                return True
        if self._exist is None:
            self._rows += len(entry.written)
            if self._rows < _ROWS_WORTH_A_SCAN:
                return True
            self._exist = bool(entry.start.scan(_RECORDS, table_end(EXPIRY_TABLE), limit=1))
        return self._exist


def _differ(before: RowState, after: RowState) -> bool:
    return before.revision != after.revision or before.content != after.content


def _undone_rows(
    planner: Planner, reader: InPlaceReader, first: Plan, restored: Plan, selection: Selection
) -> Iterator[tuple[RowName, RowState, RowState]]:
    """Yield the rows that a restore may have changed. For one row, the log that it undid is not needed."""
    if selection.key is None:
        for change, _ in Comparison(planner, reader, first, restored, selection, None):
            yield (change.table, change.key), change.before, change.after
        return
    states = [Span.between(first, first), Span.between(restored, restored)]
    (old, _), (new, _) = replay_spans(
        reader, states, Observer(lambda _: False, lambda _: None), None, selection
    )
    before = read_state(old.get, first.path.cut.history, *selection.row)
    after = read_state(new.get, restored.path.cut.history, *selection.row)
    if _differ(before, after):
        selection.among([selection.row])  # The row existed, so its key is not mistyped.
    yield selection.row, before, after


def _restore_between(start: CutPoint, end: CutPoint) -> HistoryRecord:
    """Return the restore that undid the state at `start` on the way to `end`."""
    for record in end.history.records:
        if record.base_index >= start.index and record not in start.history.records:
            return record
    raise BadInput(
        f"neither the log nor a restore leads from {bound_of(start)} to {bound_of(end)}",
        remedy="choose an earlier start, or compare the two states with diff",
    )
