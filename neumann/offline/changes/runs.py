"""Counts what each run tried to write in a window of the log.

A run is one execution of a client program, identified by a `ProgramRun`. It may have used several sessions,
so writes are first counted by session, and then added up by the sessions' names (names.py).

This reads only the log and evaluates no condition, which makes it many times as fast as a replay. So a write
counts even if its condition failed, and a resent write counts twice.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from neumann.format.command import (
    BATCH,
    CHECK,
    DELETE,
    EXPIRY_TABLE,
    LOCK_TABLE,
    PUT,
    Operation,
    expiry_key,
    is_expiry,
    is_internal_table,
    read_expiry_record,
    row_key,
)
from neumann.format.ids import Timeline
from neumann.format.naming import UNNAMED, ProgramRun, read_naming
from neumann.offline.changes.jobs import is_waiting_job
from neumann.offline.changes.log_window import LogWindow
from neumann.offline.changes.names import Names, commands_in
from neumann.offline.changes.reserved import keys_without_lease
from neumann.progress import Progress


@dataclass(slots=True)
class Attempts:
    """The writes to user tables after the index `since`, up to the index `until`, counted by table."""

    since: int
    until: int
    first_ns: int
    last_ns: int
    puts: Counter[str] = field(default_factory=Counter)
    deletes: Counter[str] = field(default_factory=Counter)

    @property
    def tables(self) -> set[str]:
        return {*self.puts, *self.deletes}

    def may_change(self, table: str) -> bool:
        """Return whether these writes may affect `table`. A removed expiry record may belong to any table."""
        return not self.tables.isdisjoint((table, EXPIRY_TABLE))

    def __add__(self, other: Attempts) -> Attempts:
        return Attempts(
            min(self.since, other.since),
            max(self.until, other.until),
            min(self.first_ns, other.first_ns),
            max(self.last_ns, other.last_ns),
            self.puts + other.puts,
            self.deletes + other.deletes,
        )


Runs = dict[ProgramRun, Attempts]


def count_runs(
    window: LogWindow, names: Names, progress: Progress | None, *, with_jobs: bool = False
) -> Runs:
    """Return the runs that wrote to user tables, in the order of their first writes.

    With `with_jobs`, putting a job into a queue counts as such a write."""
    runs: Runs = {}
    for session, (timeline, attempts) in _count_sessions(window, names, progress, with_jobs).items():
        if session >= window.first.path.cut.index:
            # A session's id is the index that opened it, so this one began in the window. If it has a name,
            # that was just read, and `add` keeps it. Otherwise this saves a search.
            names.add(session, ProgramRun(UNNAMED, session))
        writer = names.writer_of(session, timeline)
        runs[writer] = runs[writer] + attempts if writer in runs else attempts
    return runs


def _count_sessions(
    window: LogWindow, names: Names, progress: Progress | None, with_jobs: bool
) -> dict[int, tuple[Timeline, Attempts]]:
    """Return the timeline and the attempts of each session that wrote. Add the names seen to `names`."""
    sessions: dict[int, tuple[Timeline, Attempts]] = {}
    parts = window.parts()
    total = sum(part.through_index - part.after_index for part in parts)
    done = 0

    window.last.catalog.reader.prefetch(part.segment for part in parts)
    for part in parts:
        for index, time_ns, command in commands_in(window.last.catalog, part):
            session, writes = _writes_of(command, with_jobs)
            if not writes:
                if not session and (naming := read_naming(command)):
                    names.add(*naming)
                continue

            if session not in sessions:
                sessions[session] = part.segment.timeline, Attempts(index - 1, index, time_ns, time_ns)
            _, attempts = sessions[session]
            attempts.until = index
            attempts.last_ns = time_ns
            for op, table in writes:
                counts = attempts.puts if op == PUT else attempts.deletes
                counts[table] += 1

        done += part.through_index - part.after_index
        if progress is not None:
            progress(done, total)
    return sessions


def _writes_of(command: Any, with_jobs: bool) -> tuple[int, list[tuple[int, str]]]:
    """Return the session of a command, and `(operation, table)` for each user row that it writes."""
    writes = []
    try:
        op, table, key, condition, session, _, value = command
        if not session and is_expiry(command):
            return 0, []

        # HOT PATH. This runs for every entry of the window, so it saves the call of `operations_of`.
        rows = value if op == BATCH else [(op, table, key, condition, value)]
        has_expiry_records = False
        has_lock_rows = False
        for op, table, key, _, _ in rows:
            is_job = with_jobs and op == PUT and is_waiting_job(table, key)
            if is_job or (op in (PUT, DELETE) and not is_internal_table(table)):
                writes.append((op, table))
            elif table == LOCK_TABLE:
                has_lock_rows = True
            has_expiry_records |= table == EXPIRY_TABLE and op != CHECK
        if has_expiry_records:
            writes += _expiry_only_writes(rows)
        if has_lock_rows:
            writes += _reserved_writes(rows)
        return int(session), writes
    except AttributeError, TypeError, ValueError:
        # A command that cannot be decoded changed nothing (rule R3 in docs/internals/architecture.md).
        return 0, []


def _reserved_writes(rows: Sequence[Operation]) -> list[tuple[int, str]]:
    """Return the writes to the table of the locks that no lock has made. A history warns about them."""
    written = {row_key(table, key): op for op, table, key, _, _ in rows if op in (PUT, DELETE)}
    return [(written[row_key(LOCK_TABLE, key)], LOCK_TABLE) for key in keys_without_lease(written)]


def _expiry_only_writes(rows: Sequence[Operation]) -> list[tuple[int, str]]:
    """Return the writes of a batch that change only the expiry of a row, and not its value.

    An expiry is stored as a separate record in EXPIRY_TABLE. The removal of a record does not name its row,
    so it counts as a delete in that table.
    """
    writes = []
    removed = set()
    for op, table, key, _, packed in rows:
        if table != EXPIRY_TABLE or op == CHECK:
            continue
        if (record := read_expiry_record(packed)) is None:
            removed.add(key)
        elif record.revision and not is_internal_table(record.table):
            # `Extend` puts a record with the revision of the existing row.
            writes.append((PUT, record.table))

    if removed:
        # Ignore a record that is deleted together with its row, as in the release of a lock.
        removed -= {expiry_key(table, key) for op, table, key, _, _ in rows if op == DELETE}
    return writes + [(DELETE, EXPIRY_TABLE)] * len(removed)
