"""Translates the raw writes of a log entry into what they do to the rows of user tables.

The two differ for a row that expires. Its expiry is stored in an expiry record, a separate row in the
internal EXPIRY_TABLE, so an entry can change a user's row by writing only that record.
"""

from enum import Enum

from neumann.format import command
from neumann.format.command import EXPIRY_TABLE, is_internal_table, split_row_key
from neumann.offline.changes.states import read_state
from neumann.offline.changes.trace import AppliedEntry

RowName = tuple[str, str]
"""A table and a key."""


class WriteKind(Enum):
    """What an entry does to a row."""

    PUT = "put"
    """It writes the value, and not the expiry record."""
    PUT_EXPIRY = "put expiry"
    """It writes or removes the expiry record, and perhaps writes the value."""
    DELETE = "delete"
    EXPIRE = "expire"
    """It deletes the row together with its expiry record, which only the leader does."""


def written_rows(entry: AppliedEntry) -> dict[RowName, WriteKind]:
    """Return each row of a user's table whose value or expiry the entry writes."""
    rows = {}
    expiry_writes = []
    for address, (packed, _, _) in entry.written.items():
        row = split_row_key(address)
        if not is_internal_table(row[0]):
            rows[row] = WriteKind.DELETE if packed is None else WriteKind.PUT
        elif row[0] == EXPIRY_TABLE and (owner := _owner_of_record(entry, address, packed)):
            expiry_writes.append((owner, packed is None))

    # A write of an expiry record changes what the entry means for the record's row.
    for row, is_removed in expiry_writes:
        if rows.get(row) is WriteKind.DELETE:
            rows[row] = WriteKind.EXPIRE if is_removed else WriteKind.DELETE
        elif not is_internal_table(row[0]):
            rows[row] = WriteKind.PUT_EXPIRY
    return rows


def _owner_of_record(entry: AppliedEntry, address: str, packed: bytes | None) -> RowName | None:
    """Return the row whose expiry is affected by this write of an expiry record, if there is one."""
    if record := command.read_expiry_record(packed):
        return record.table, record.key

    # A removal has no value, so only the old record names the row.
    old_version = entry.before(address)
    record = command.read_expiry_record(old_version[0]) if old_version else None
    if not record:
        return None

    # The leader also removes the records of rows that were overwritten, which changes no row.
    row = record.table, record.key
    had_expiry = read_state(entry.before, entry.history, *row).expires_ns is not None
    return row if had_expiry else None
