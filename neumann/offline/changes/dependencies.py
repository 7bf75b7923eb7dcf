"""Finds the log entries whose conditions a diff or a history has to evaluate.

The log does not record whether a conditional write succeeded. A full replay therefore looks up the row of
every condition, and soon has read the whole backup. A query about a few rows needs few of those outcomes.

This module walks the log backwards. An entry is needed if it may change a selected row, or a row that a later
needed entry reads. Whether an entry is a resend depends only on its session and serial number, so that adds
no dependency. The replay (trace.py) skips the conditions of all other entries.
"""

from collections.abc import Iterator, Sequence

from neumann.backup.archive.catalog import Catalog, LogPart
from neumann.backup.replay.log_frames import frames_in
from neumann.format import command
from neumann.format.command import CHECK, EXPIRY_TABLE, LOCK_TABLE, Command, split_row_key
from neumann.format.frame import HEADER_BYTES, Kind
from neumann.offline.changes.jobs import is_waiting_job
from neumann.offline.changes.reserved import keys_without_lease
from neumann.offline.changes.selection import RowSelection
from neumann.storage.machine.apply import Step, has_conditions, steps_of

DEPENDENCIES_MAX = 20_000
"""With so many rows and entries, most blocks of a backup are read anyway."""


def needed_entries(
    catalog: Catalog, parts: Sequence[LogPart], start_index: int, selection: RowSelection
) -> set[int] | None:
    """Return the indexes of the entries whose conditions decide the selected changes after `start_index`.

    Returns None if there are too many dependencies, or rows that reserved.py may warn about. The replay must
    then evaluate all conditions.
    """
    # The rows that the replay must get right, each by its `_row_id`.
    needed_rows = set() if selection.key is None else {command.expiry_key(*selection.row)}
    needed_indexes: set[int] = set()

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
            # A diff reads the last state of such a row, which may depend on a later entry that looked like a
            # real lock's, and was skipped.
            if _writes_reserved_row(writes, selection):
                return None
            needed_rows.update(_observed_rows(entry, writes, selection))
        if (
            is_conditional
            and needed_rows
            and any(_row_id(address) in needed_rows for _, address, _, _ in writes)
        ):
            needed_indexes.add(index)
            needed_rows.update(_row_id(address) for _, address, condition, _ in steps if condition)

        if len(needed_rows) + len(needed_indexes) >= DEPENDENCIES_MAX:
            return None
    return needed_indexes


def _is_plain_write_elsewhere(entry: object, selection: RowSelection) -> bool:
    """Return whether the entry writes a single unselected row, without a condition.

    HOT PATH. Most entries do, and splitting them into steps would cost several times as much as their replay.
    """
    match entry:
        case (command.PUT | command.DELETE, table, key, None, _, _, _) if type(table) is type(key) is str:
            return table not in (EXPIRY_TABLE, LOCK_TABLE) and not selection.has(table, key)
    return False


def _writes_reserved_row(writes: list[Step], selection: RowSelection) -> bool:
    """Return whether these writes may change a row that reserved.py warns about."""
    keys = keys_without_lease({address for _, address, _, _ in writes})
    return any(selection.leaves_out(LOCK_TABLE, key) for key in keys)


def _observed_rows(entry: Command, writes: list[Step], selection: RowSelection) -> list[str]:
    """Return the `_row_id` of each row that is read to describe this entry's changes.

    There are none unless the entry may change a selected row.
    """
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

    # The removal of an expiry record does not name its row, so it may end the expiry of a selected row. A
    # removal by the leader cannot: it deletes the row too, unless the record belongs to an earlier value.
    if selected or (removed_records and not command.is_expiry(entry)):
        return selected + removed_records
    return []


def _row_id(address: str) -> str:
    """Return one name for both a row and its expiry record, which are read together: the record's key."""
    table, key = split_row_key(address)
    return key if table == EXPIRY_TABLE else command.expiry_key(table, key)


def _newest_first(catalog: Catalog, parts: Sequence[LogPart]) -> Iterator[tuple[int, Command]]:
    """Yield the index and the command of each data entry in `parts`, in reverse order."""
    catalog.reader.prefetch(part.segment for part in reversed(parts))
    for part in reversed(parts):
        for _, _, header, frame in reversed(list(frames_in(catalog, part))):
            if header.kind is Kind.DATA:
                indexes = range(header.first_index, min(header.last_index, part.through_index) + 1)
                commands = command.decode_body(frame[HEADER_BYTES:]) or ()
                yield from reversed(list(zip(indexes, commands, strict=False)))
