"""Finds the entries whose conditions a diff or a history depends on.

The log has no outcomes, so a replay looks up the row of every condition, and soon has read the whole backup.
A question about a few rows needs few of those outcomes. Going backwards through the log, an entry is needed
if it may change a selected row, or a row that a later needed entry reads. Whether an entry is a resend
depends only on its session and serial, so that adds no dependency.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from neumann.backup.archive.catalog import Catalog, LogPart
from neumann.backup.replay.log_frames import frames_in
from neumann.format import command
from neumann.format.command import CHECK, EXPIRY_TABLE, Command, split_row_key
from neumann.format.frame import HEADER_BYTES, Kind
from neumann.offline.changes.jobs import is_waiting_job
from neumann.offline.changes.selection import Selection
from neumann.storage.machine.apply import Step, has_conditions, steps_of

DEPENDENCIES_MAX = 20_000
"""With so many rows and entries, most blocks of a backup are read anyway."""


def needed_entries(
    catalog: Catalog, parts: Sequence[LogPart], start_index: int, selection: Selection
) -> set[int] | None:
    """Return the indexes of the entries whose conditions decide the selected changes after `start_index`, or
    None if they are too many."""
    rows = set() if selection.key is None else {command.expiry_key(*selection.row)}
    entries: set[int] = set()
    for index, entry in _newest_first(catalog, parts):
        if _is_plain_write_elsewhere(entry, selection):
            continue
        is_observed = index > start_index and selection.has_session(command.session_in(entry))
        is_conditional = has_conditions(entry)
        if not is_observed and not is_conditional:
            continue  # It is applied in any case, and reads nothing.
        steps = steps_of(entry)
        writes = [step for step in steps if step[0] != CHECK]
        if is_observed:
            rows.update(_observed_rows(entry, writes, selection))
        if is_conditional and rows and any(_identity(address) in rows for _, address, _, _ in writes):
            entries.add(index)
            rows.update(_identity(address) for _, address, condition, _ in steps if condition)
        if len(rows) + len(entries) >= DEPENDENCIES_MAX:
            return None
    return entries


def _is_plain_write_elsewhere(entry: object, selection: Selection) -> bool:
    """HOT PATH. Most entries write one other row without a condition. Taking them apart would cost several
    times as much as their replay."""
    match entry:
        case (command.PUT | command.DELETE, table, key, None, _, _, _) if type(table) is type(key) is str:
            return table != EXPIRY_TABLE and not selection.has(table, key)
    return False


def _observed_rows(entry: Command, writes: list[Step], selection: Selection) -> list[str]:
    """Return the rows that are read to describe this entry's changes. There are none unless it may change a
    selected row."""
    selected = []
    removed_records = []
    for _, address, _, packed in writes:
        table, key = split_row_key(address)
        if table == EXPIRY_TABLE:
            if (record := command.read_expiry_record(packed)) is None:
                removed_records.append(key)
                continue
            table, key = record.table, record.key
        is_selected_job = selection.has_jobs and packed is not None and is_waiting_job(table, key)
        if is_selected_job or selection.has(table, key):
            selected.append(command.expiry_key(table, key))
    # The removal of a record does not name its row, so it may end the expiry of a selected one. The leader's
    # cannot: it deletes the row too, unless the record is left over from an earlier value.
    if selected or (removed_records and not command.is_expiry(entry)):
        return selected + removed_records
    return []


def _identity(address: str) -> str:
    """A row and its expiry record are read together, so both go by the key of the record."""
    table, key = split_row_key(address)
    return key if table == EXPIRY_TABLE else command.expiry_key(table, key)


def _newest_first(catalog: Catalog, parts: Sequence[LogPart]) -> Iterator[tuple[int, Command]]:
    catalog.reader.prefetch(part.segment for part in reversed(parts))
    for part in reversed(parts):
        for _, _, header, frame in reversed(list(frames_in(catalog, part))):
            if header.kind is Kind.DATA:
                indexes = range(header.first_index, min(header.last_index, part.through_index) + 1)
                commands = command.decode_body(frame[HEADER_BYTES:]) or ()
                yield from reversed(list(zip(indexes, commands, strict=False)))
