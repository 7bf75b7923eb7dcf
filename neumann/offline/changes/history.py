"""Reads every applied change of one row, or of whole tables, from the log in a repository.

`read_history` serves both `Repository.history` and the summary (summary.py):

1. `find_window` resolves the query's bounds to a window, the range of the log to read.
2. `_HistoryReader` replays the parts of that window that the query needs.
3. `ChangeBuilder` (change_builder.py) turns each replayed entry into changes, and passes those that match
   the query to a consumer.

Besides the changes, the user gets notes, such as that a table has no rows. Warnings are the notes that a
revert repeats.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.plan import Plan
from neumann.client.arguments import text
from neumann.client.undo.change import Change, RowState, kind_between
from neumann.client.undo.fields import changed_fields
from neumann.client.undo.source import JobCounts
from neumann.client.undo.spool import SpooledList
from neumann.env.interfaces import Env
from neumann.format.command import EXPIRY_TABLE, row_key, table_end
from neumann.format.history import HistoryRecord
from neumann.format.naming import WITHOUT_SESSION
from neumann.offline.changes.adjacent import Wanted
from neumann.offline.changes.bounds import Planner, bound_of
from neumann.offline.changes.compare import Comparison
from neumann.offline.changes.earlier import EarlierLog
from neumann.offline.changes.filters import Filter
from neumann.offline.changes.jobs import jobs_in
from neumann.offline.changes.log_window import LogWindow, Query, find_window
from neumann.offline.changes.names import Names
from neumann.offline.changes.result import Extent, RowChanges
from neumann.offline.changes.runs import (
    Runs,
    count_runs,
    select_runs,
    warn_of_earlier_runs,
    warn_of_unreadable_names,
)
from neumann.offline.changes.selection import RowName, Selection, Write, written_rows
from neumann.offline.changes.skipping import spans_of_row
from neumann.offline.changes.spans import Span, replay_spans
from neumann.offline.changes.states import read_state
from neumann.offline.changes.steps import NO_STEPS, Steps
from neumann.offline.changes.trace import AppliedEntry, Observer
from neumann.offline.changes.transactions import Transactions
from neumann.offline.in_place import InPlaceReader
from neumann.storage.store.view import View

Consumer = Callable[[list[Change], list[str]], None]
"""Receives the selected changes of one entry, and the table of each other row that the entry wrote.

A restore can change any number of rows, so each of its changes comes in a separate call.
"""
JobConsumer = Callable[[int, list[RowName], JobCounts], None]
"""Receives the index of an entry, its selected rows, and the queue jobs that it added or finished."""

FIELDS_NAMED = 100
"""The most field names in a list. The keys of a map can be data, so there may be any number of them."""

_EXPIRY_PREFIX = row_key(EXPIRY_TABLE, "")
_ROWS_WORTH_A_SCAN = 1000


def history(env: Env, files: RepositoryFiles, query: Query, steps: Steps = NO_STEPS) -> RowChanges:
    """Return the changes that the query selects, oldest first. See `Repository.history`."""
    changes = SpooledList(list[Change])
    transactions = Transactions()

    def consume(selected: list[Change], other_tables: list[str]) -> None:
        changes.extend(selected)
        if selected[0].kind != "expired":
            transactions.add(
                selected[0].index, [(change.table, change.key) for change in selected], other_tables
            )

    extent = read_history(env, files, query, consume, steps, transactions.add_jobs)
    return RowChanges(changes, extent, transactions, transient={}, where_fields=query.filter.where_fields)


def read_history(
    env: Env,
    files: RepositoryFiles,
    query: Query,
    consume: Consumer,
    steps: Steps,
    consume_jobs: JobConsumer | None = None,
) -> Extent:
    """Pass the selected changes to `consume`, oldest first. Return the bounds that were read, with notes."""
    with Planner(env, files, text("timeline", query.timeline), query.running) as planner:
        window = find_window(planner, query, steps.checking)
        reader = _HistoryReader(
            planner, InPlaceReader(env, window.last), window, query, consume, consume_jobs, steps
        )
        if query.filter.writers:
            reader.read_writers()
        else:
            reader.read_all()

    start, end = window.start.path.cut, window.last.path.cut
    warnings = *planner.warnings, *reader.warnings
    notes = *reader.notes, *warnings
    return Extent(
        bound_of(start),
        bound_of(end),
        end.history.cluster_id.hex(),
        notes,
        warnings,
        reader.field_warning,
    )


class _HistoryReader:
    """Replays the parts of a window that a query needs, and collects what the user should know.

    Call either `read_all` or `read_writers`, once. `notes`, `warnings` and `field_warning` then hold the
    messages for the `Extent`.
    """

    def __init__(
        self,
        planner: Planner,
        reader: InPlaceReader,
        window: LogWindow,
        query: Query,
        consume: Consumer,
        consume_jobs: JobConsumer | None,
        steps: Steps,
    ) -> None:
        self.notes = list(window.notes)
        self.warnings: list[str] = []
        self.field_warning = ""
        self._earlier = EarlierLog(planner, window, query)
        self._planner = planner
        self._reader = reader
        self._window = window
        self._query = query
        self._consume = consume
        self._consume_jobs = consume_jobs
        self._steps = steps
        self._names = Names(window.last.catalog)

    def read_all(self) -> None:
        """Read the changes of all writers, beginning with those of a restore that undid the start."""
        window = self._window
        selection = self._query.selection
        builder = ChangeBuilder(selection, self._query.filter, self._consume, self._consume_jobs, self._names)
        if window.restore is not None:
            self._read_restore(window.restore, builder)

        if window.span:
            spans = [window.span]
        else:
            spans = spans_of_row(
                self._reader, self._planner.backups, window.first, window.last, *selection.row
            )
        last_rows = self._replay(spans, selection, builder)
        self.notes += selection.notes(last_rows)

        if warning := self._earlier.warning():
            if self._query.filter.has_fields:
                self.warnings.append(warning)
            else:
                self.field_warning = warning

    def read_writers(self) -> None:
        """Read the changes of the writers that the query names.

        A fast pass over the log (runs.py) shows when they wrote, so only that part is replayed.
        """
        window, query = self._window, self._query
        wants_all_writes = query.selection.has_all_rows and query.filter.accepts_all
        runs, self.warnings = select_runs(
            count_runs(window, self._names, self._steps.counting, with_jobs=wants_all_writes),
            query.filter.writers,
            query.selection.tables,
            self._names,
            self._earlier,
        )
        self._warn_of_missed_writes(runs)
        for table in query.selection.tables or ():
            if not any(attempts.may_change(table) for attempts in runs.values()):
                self.notes.append(f"the selected writers did not write the table {table!r} in this window")
        if not runs:
            return

        lineage = window.last.path.cut.history
        first = self._planner.at(lineage, min(attempts.since for attempts in runs.values()))
        last = self._planner.at(lineage, max(attempts.until for attempts in runs.values()))
        selection = query.selection.written_by(self._names.sessions_of(runs), with_jobs=wants_all_writes)
        builder = ChangeBuilder(selection, query.filter, self._consume, self._consume_jobs, self._names)
        self._replay([Span.between(first, last)], selection, builder)
        if not builder.accepted and not builder.rejected:
            self.notes.append("the selected writers changed none of the selected rows in this window")

    def _read_restore(self, restore: HistoryRecord, builder: ChangeBuilder) -> None:
        """Offer a change of the kind "restored" for each selected row that the restore altered."""
        window = self._window
        rows = _undone_rows(self._planner, self._reader, window.start, window.first, self._query.selection)
        for row, before, after in rows:
            if states_differ(before, after):
                change = Change(
                    *row,
                    before,
                    after,
                    "restored",
                    writes=1,
                    index=restore.base_index,
                    time_ns=restore.time_ns,
                )
                builder.offer([change], other_tables=[])

    def _warn_of_missed_writes(self, runs: Runs) -> None:
        """Warn if the selected writers may have written before the window, or under an unreadable name."""
        # A run is named PROGRAM:NUMBER, and its number tells when it began. But a whole program may have had
        # any number of earlier runs.
        has_program = any(":" not in name or name == WITHOUT_SESSION for name in self._query.filter.writers)
        if has_program and (warning := self._earlier.warning()):
            self.warnings.append(warning)
        else:
            self.warnings += warn_of_earlier_runs(runs, self._earlier)
        self.warnings += warn_of_unreadable_names(self._names)

    def _replay(self, spans: list[Span], selection: Selection, builder: ChangeBuilder) -> View:
        """Replay the spans through the builder, and return the rows at the end of the last span."""
        observer = Observer(selection.is_concerned, builder.observe)
        replays = replay_spans(self._reader, spans, observer, self._steps.replaying, selection)
        # The replays are lazy. Run them all, and keep only the last result.
        [(_, last_rows)] = islice(replays, len(spans) - 1, None)

        if builder.rejected and not builder.accepted:
            self.notes.append(builder.explain_rejections())
        return last_rows


class ChangeBuilder:
    """Turns replayed entries into changes, and passes on those that the filter accepts.

    `accepted` and `rejected` count the changes that the filter has seen.
    """

    def __init__(
        self,
        selection: Selection,
        change_filter: Filter,
        consume: Consumer,
        consume_jobs: JobConsumer | None,
        names: Names,
    ) -> None:
        self.accepted = 0
        self.rejected = 0
        self._selection = selection
        self._filter = change_filter
        self._names = names
        self._consume = consume
        self._consume_jobs = consume_jobs
        self._expiry_records = _ExpiryRecords()
        self._rejected_fields: set[str] = set()

    def observe(self, entry: AppliedEntry) -> None:
        """Pass the selected changes and the jobs of one entry to the consumers."""
        # The history of one row skips parts of the log, so it does not see every expiry record.
        may_expire = self._selection.key is not None or self._expiry_records.may_exist(entry)
        if not self._selection.has_session(entry.session):
            return

        selected = self._offer_changes(entry, may_expire)
        if self._consume_jobs and (selected or self._selection.has_jobs) and (jobs := jobs_in(entry.written)):
            self._consume_jobs(entry.index, [(change.table, change.key) for change in selected], jobs)

    def _offer_changes(self, entry: AppliedEntry, may_expire: bool) -> list[Change]:
        """Build a change for each selected row that the entry altered, and return the accepted ones."""
        written = written_rows(entry)
        rows = sorted(self._selection.among(written))
        if not rows:
            return []

        # An expiry by the leader has no writer, so a query for writers never selects it.
        writer = None
        if entry.session or Write.EXPIRE not in written.values():
            writer = str(self._names.writer_of(entry.session, entry.history.timeline))
        elif self._filter.writers:
            return []

        lookup_before = entry.before_many(Wanted(row_key(*rows[0]), row_key(*rows[-1]), len(rows)))
        changes = []
        for row in rows:
            table, key = row
            write = written.pop(row)
            before = read_state(lookup_before, entry.history, table, key, may_expire)
            if write is Write.PUT_EXPIRY:
                after = read_state(entry.after, entry.history, table, key)
            elif write is Write.PUT:
                after = RowState(*entry.written[row_key(table, key)])
            else:
                after = RowState()
            if states_differ(before, after):
                kind = "expired" if write is Write.EXPIRE else kind_between(before, after)
                changes.append(Change(table, key, before, after, kind, 1, entry.index, entry.time_ns, writer))

        # Only the unselected rows are left in `written`.
        return self.offer(changes, [table for table, _ in written]) if changes else []

    def offer(self, changes: list[Change], other_tables: list[str]) -> list[Change]:
        """Pass on the changes that the filter accepts, and return them.

        `other_tables` has the table of each other row that the entry wrote. Those of rejected changes are appended.
        """
        if self._filter.accepts_all:
            self.accepted += len(changes)
            self._consume(changes, other_tables)
            return changes

        selected = []
        for change in changes:
            if self._filter.accepts(change):
                selected.append(change)
            else:
                other_tables.append(change.table)
                self._reject(change)
        if selected:
            self.accepted += len(selected)
            self._consume(selected, other_tables)
        return selected

    def _reject(self, change: Change) -> None:
        """Count a rejected change, and collect the field names that `explain_rejections` may need."""
        self.rejected += 1
        if self._filter.field is not None and not self.accepted and change.kind == "updated":
            for name in changed_fields(change.before.value, change.after.value):
                if len(self._rejected_fields) <= FIELDS_NAMED or name == self._filter.field:
                    self._rejected_fields.add(name)

    def explain_rejections(self) -> str:
        """Return the note for a filter that has accepted nothing."""
        field, changed = self._filter.field, sorted(self._rejected_fields)
        if field is None or field in changed:
            return f"the filter matches none of the changes in this window ({self.rejected:,})"

        names = ", ".join(map(repr, changed[:FIELDS_NAMED])) + (
            ", ..." if len(changed) > FIELDS_NAMED else ""
        )
        return (
            f"no update changed the top-level field {field!r} in this window; "
            f"the fields that changed are: {names or 'none'}"
        )


class _ExpiryRecords:
    """Tracks whether the store has any expiry record, the internal row that says when another row expires.

    Without any, the lookup of each row's expiry can be skipped, which costs as much as that of its value.
    """

    def __init__(self) -> None:
        self._rows_seen = 0
        self._exist: bool | None = None  # None while unknown

    def may_exist(self, entry: AppliedEntry) -> bool:
        """Return False if there is certainly no expiry record before or after this entry.

        Call this for each entry of one replay that writes a selected row or any expiry record.
        """
        if self._exist:
            return True
        for address in entry.written:
            if address.startswith(_EXPIRY_PREFIX):
                self._exist = True
                return True

        # The replay has written no record so far, but the state at its start may have some.
        if self._exist is None:
            self._rows_seen += len(entry.written)
            if self._rows_seen < _ROWS_WORTH_A_SCAN:
                return True
            self._exist = bool(entry.start.scan(_EXPIRY_PREFIX, table_end(EXPIRY_TABLE), limit=1))
        return self._exist


def states_differ(before: RowState, after: RowState) -> bool:
    return before.revision != after.revision or before.content != after.content


def _undone_rows(
    planner: Planner, reader: InPlaceReader, first: Plan, restored: Plan, selection: Selection
) -> Iterator[tuple[RowName, RowState, RowState]]:
    """Yield each row that a restore may have changed, with its states before and after the restore."""
    if selection.key is None:
        for change, _ in Comparison(planner, reader, first, restored, selection, progress=None):
            yield (change.table, change.key), change.before, change.after
        return

    # One row is simply read in both states, so the log that the restore undid is not needed.
    states = [Span.between(first, first), Span.between(restored, restored)]
    no_observer = Observer(is_concerned=lambda _: False, observe=lambda _: None)
    (old, _), (new, _) = replay_spans(reader, states, no_observer, progress=None, selection=selection)
    before = read_state(old.get, first.path.cut.history, *selection.row)
    after = read_state(new.get, restored.path.cut.history, *selection.row)
    if states_differ(before, after):
        selection.among([selection.row])  # Mark the row as seen, so that no note calls its key mistyped.
    yield selection.row, before, after
