"""The diff of two states, and the history of one row.

Both read all that they need before they return. So a gap or corruption is an error before the first
change is yielded, and the result needs no connection to the repository.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Self

from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.in_place import InPlaceReader
from neumann.backup.restore.path import CutPoint
from neumann.backup.restore.trace import AppliedEntry, Observer
from neumann.client.arguments import text
from neumann.client.undo.row_change import RowChange
from neumann.env.interfaces import Env
from neumann.errors import BadInput
from neumann.format import command
from neumann.format.command import EXPIRY_TABLE, is_internal_table, row_key, split_row_key
from neumann.format.history import HistoryRecord
from neumann.offline.changes.bounds import Bound, BoundLike, Planner, bound_of, leads_to
from neumann.offline.changes.skipping import spans_of_row
from neumann.offline.changes.spans import Span, replay_spans
from neumann.offline.changes.spool import ChangeList, TouchedRows
from neumann.offline.changes.states import RowState, read_state, record_address
from neumann.progress import Progress
from neumann.storage.machine.apply import Rows


class RowChanges:
    """An iterator of `RowChange`, made by `Repository.diff` and `Repository.history`.

    `since` and `until` are the states that the bounds meant. It holds disk space in TMPDIR until it is
    exhausted, closed or dropped.
    """

    def __init__(self, changes: Iterator[RowChange], since: Bound, until: Bound, cluster_id: str) -> None:
        self.since = since
        self.until = until
        self.cluster_id = cluster_id
        self._changes: Iterator[RowChange] | None = changes

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> RowChange:
        if self._changes is None:
            raise BadInput("these changes are closed", remedy="read them inside the `with` block")
        return next(self._changes)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the files. May be called twice."""
        self._changes = None


def diff(
    env: Env,
    files: RepositoryFiles,
    since: BoundLike,
    until: BoundLike,
    tables: Iterable[str] | None = None,
    prefix: str = "",
    timeline: str = "",
    running: str = "",
    progress: Progress | None = None,
) -> RowChanges:
    """See `Repository.diff`. `running` is the timeline of a running cluster."""
    if isinstance(tables, str) or not isinstance(tables, Iterable | None):
        raise BadInput(f"tables must be a list of names, not {tables!r}", remedy='write tables=["orders"]')
    wanted = None if tables is None else set(map(_user_table, tables))
    prefix = text("prefix", prefix)
    touched = TouchedRows()

    def is_selected(table: str, key: str) -> bool:
        return key.startswith(prefix) and (
            not is_internal_table(table) if wanted is None else table in wanted
        )

    selected = ("",) if wanted is None else tuple(row_key(table, prefix) for table in wanted)
    concerning = (*selected, row_key(EXPIRY_TABLE, ""))

    def is_concerned(written: Rows) -> bool:
        return any(address.startswith(concerning) for address in written)

    def observe(entry: AppliedEntry) -> None:
        if rows := [row for row in _written_rows(entry) if is_selected(*row)]:
            touched.add(rows, entry.index, entry.time_ns)

    observer = Observer(is_concerned, observe)
    with Planner(env, files, text("timeline", timeline), running) as planner:
        first, last = planner.between(since, until)
        start = first.path.cut
        end = last.path.cut
        reader = InPlaceReader(env, last)
        if leads_to(start, end):
            [(old, new)] = replay_spans(reader, [Span.between(first, last)], observer, progress)
        else:
            fork = planner.at(end.history, min(end.index, start.history.shared_index(end.history)))
            spans = [Span.between(fork, first), Span.between(fork, last)]
            (_, old), (_, new) = replay_spans(reader, spans, observer, progress)
        cluster_id = end.history.cluster_id.hex()
        changes = ChangeList(cluster_id)
        for table, key, writes, index, time_ns in touched:
            before = read_state(old.get, start.history, table, key)
            after = read_state(new.get, end.history, table, key)
            if before.content != after.content:
                changes.add(table, key, before, after, writes, index, time_ns)
    return RowChanges(iter(changes), bound_of(start), bound_of(end), cluster_id)


def history(
    env: Env,
    files: RepositoryFiles,
    table: str,
    key: str,
    since: BoundLike | None,
    until: BoundLike,
    timeline: str = "",
    running: str = "",
    progress: Progress | None = None,
) -> RowChanges:
    """See `Repository.history`. `running` is the timeline of a running cluster."""
    address = row_key(_user_table(table), text("key", key))
    record = record_address(table, key)

    def add(before: RowState, after: RowState, index: int, time_ns: int) -> None:
        if (before.content, before.revision) != (after.content, after.revision):
            changes.add(table, key, before, after, 1, index, time_ns)

    def is_concerned(written: Rows) -> bool:
        return address in written or record in written

    def observe(entry: AppliedEntry) -> None:
        if is_concerned(entry.written):
            before = read_state(entry.before, entry.history, table, key)
            after = read_state(entry.after, entry.history, table, key)
            add(before, after, entry.index, entry.time_ns)

    observer = Observer(is_concerned, observe)
    with Planner(env, files, text("timeline", timeline), running) as planner:
        if since is None:
            last = planner.plan(until)
            first = planner.oldest(last)
        else:
            first, last = planner.between(since, until)
        start = first.path.cut
        end = last.path.cut
        cluster_id = end.history.cluster_id.hex()
        changes = ChangeList(cluster_id)
        reader = InPlaceReader(env, last)
        if leads_to(start, end):
            spans = spans_of_row(reader, planner.backups, first, last, table, key)
            replays = replay_spans(reader, spans, observer, progress)
        else:
            restore = _restore_between(start, end)
            restored = planner.at(end.history, restore.base_index)
            states = [Span.between(first, first), Span.between(restored, restored)]
            spans = spans_of_row(reader, planner.backups, restored, last, table, key)
            replays = replay_spans(reader, states + spans, observer, progress)
            (old, _), (new, _) = islice(replays, len(states))
            before = read_state(old.get, start.history, table, key)
            after = read_state(new.get, restored.path.cut.history, table, key)
            add(before, after, restore.base_index, restore.time_ns)
        for _ in replays:
            pass  # The observer collects the changes.
    return RowChanges(iter(changes), bound_of(start), bound_of(end), cluster_id)


def _restore_between(start: CutPoint, end: CutPoint) -> HistoryRecord:
    """Return the restore that undid the state at `start` on the way to `end`."""
    for record in end.history.records:
        if record.base_index >= start.index and record not in start.history.records:
            return record
    raise BadInput(
        f"neither the log nor a restore leads from {bound_of(start)} to {bound_of(end)}",
        remedy="choose an earlier start, or compare the two states with diff",
    )


def _user_table(table: str) -> str:
    if is_internal_table(text("table", table)):
        raise BadInput(f"{table} is an internal table", remedy="neumann-admin wal-search lists its writes")
    return table


def _written_rows(entry: AppliedEntry) -> set[tuple[str, str]]:
    """Return (table, key) of each row whose value or expiry the entry writes."""
    rows = set()
    for address, (packed, _, _) in entry.written.items():
        table, key = split_row_key(address)
        if table != EXPIRY_TABLE:
            rows.add((table, key))
        elif record := command.read_expiry_record(packed):
            rows.add((record.table, record.key))
        elif (removed := entry.before(address)) and (record := command.read_expiry_record(removed[0])):
            # The leader also removes the records of rows that were overwritten, which changes no row.
            row = record.table, record.key
            if read_state(entry.before, entry.history, *row).expires_ns is not None:
                rows.add(row)
    return rows
