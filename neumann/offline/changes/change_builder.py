"""Turns the entries of a replay into the changes of a history (history.py).

A log entry has only the new values. For each selected row that it writes, `ChangeBuilder` also looks up the
old value, the expiry and the writer. This is a hot path: it runs for every such row in the log that is read.
"""

from collections.abc import Callable

from neumann.client.undo.change import Change, RowState, kind_between
from neumann.client.undo.fields import changed_fields
from neumann.client.undo.source import JobCounts
from neumann.format.command import EXPIRY_TABLE, row_key, table_end
from neumann.offline.changes.adjacent import Wanted
from neumann.offline.changes.filters import Filter
from neumann.offline.changes.jobs import jobs_in
from neumann.offline.changes.names import Names
from neumann.offline.changes.reserved import LeftOut, reserved_changes
from neumann.offline.changes.selection import RowSelection
from neumann.offline.changes.states import read_state
from neumann.offline.changes.trace import AppliedEntry
from neumann.offline.changes.writes import RowName, WriteKind, written_rows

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
"""After so many written rows, one scan finds out whether the store has any expiry record."""


class ChangeBuilder:
    """Turns replayed entries into changes, and passes on those that the filter accepts.

    `accepted` and `rejected` count the changes that the filter has seen. `left_out` has those that it would
    accept in the table of the locks.
    """

    def __init__(
        self,
        selection: RowSelection,
        change_filter: Filter,
        consume: Consumer,
        consume_jobs: JobConsumer | None,
        names: Names,
    ) -> None:
        self.accepted = 0
        self.rejected = 0
        self.left_out = LeftOut()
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

        for change in reserved_changes(entry, self._selection):
            self.leave_out(change)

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
        if entry.session or WriteKind.EXPIRE not in written.values():
            writer = str(self._names.writer_of(entry.session, entry.history.timeline))
        elif self._filter.writers:
            return []

        lookup_before = entry.before_many(Wanted(row_key(*rows[0]), row_key(*rows[-1]), len(rows)))
        changes = []
        for row in rows:
            table, key = row
            write = written.pop(row)
            before = read_state(lookup_before, entry.history, table, key, may_expire)
            if write is WriteKind.PUT_EXPIRY:
                after = read_state(entry.after, entry.history, table, key)
            elif write is WriteKind.PUT:
                after = RowState(*entry.written[row_key(table, key)])
            else:
                after = RowState()
            if states_differ(before, after):
                kind = "expired" if write is WriteKind.EXPIRE else kind_between(before, after)
                changes.append(Change(table, key, before, after, kind, 1, entry.index, entry.time_ns, writer))

        # Only the unselected rows are left in `written`.
        return self.offer(changes, [table for table, _ in written]) if changes else []

    def offer(self, changes: list[Change], other_tables: list[str]) -> list[Change]:
        """Pass on the changes that the filter accepts, and return them.

        `other_tables` has the table of each other row that the entry wrote. The tables of rejected changes
        are appended to it.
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

    def leave_out(self, change: Change) -> None:
        """Count a change in the table of the locks, unless the filter rejects it anyway."""
        if self._filter.accepts(change):
            self.left_out.add(change)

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
