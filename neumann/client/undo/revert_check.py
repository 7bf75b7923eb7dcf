"""Compares the changes of a revert with the rows as they are now."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from neumann.client import reads
from neumann.client.row_cache import Version
from neumann.client.rows import Row
from neumann.client.transport import Transport
from neumann.client.undo.row_change import RowChange
from neumann.format import command, values
from neumann.format.command import EXPIRY_TABLE
from neumann.format.times import NS_PER_S

_REVERTED_TO = "reverted_to_ns"


class Current(NamedTuple):
    """A row that exists. If it is permanent, it may still have the expiry record of an earlier write."""

    value: bytes
    revision: int
    expires_ns: int | None = None
    record_revision: int | None = None
    reverted_to_ns: int | None = None


def reverted_record(table: str, key: str, expires_ns: int, now_ns: int) -> bytes:
    """Return the expiry record of a reverted row.

    A lifetime counts from the log time of its commit, which is unknown here and may be far ahead of the
    clocks. So the record also names the intended time, by which a repeated revert recognizes the row."""
    *_, packed = command.expiry_record(table, key, (expires_ns - now_ns) / NS_PER_S)
    assert packed is not None
    return command.pack_value({**command.unpack_value(packed), _REVERTED_TO: expires_ns})


async def read_current(transport: Transport, changes: Sequence[RowChange]) -> list[Current | None]:
    """Read the rows of these changes, which are in key order."""
    rows: list[Version] = []
    for table, group in groupby(changes, lambda change: change.table):
        rows += await _read_sorted(transport, table, [change.key for change in group])
    record_keys = [
        command.expiry_key(change.table, change.key) if row else ""
        for change, row in zip(changes, rows, strict=True)
    ]
    wanted = sorted(filter(None, record_keys))
    records = dict(zip(wanted, await _read_sorted(transport, EXPIRY_TABLE, wanted), strict=True))
    return [_current(row, records.get(key)) for row, key in zip(rows, record_keys, strict=True)]


async def _read_sorted(transport: Transport, table: str, keys: Sequence[str]) -> list[Version]:
    """One scan covers keys that are adjacent or absent. Those beyond its page are read one by one."""
    if not keys:
        return []
    page = await reads.read_page(transport, table, start=keys[0], stop=keys[-1] + reads.NEXT, limit=len(keys))
    versions: dict[str, Version] = {key: version for key, *version in page.rows}
    if page.cursor:
        rest = [key for key in keys if key >= page.cursor]
        fetched = await transport.read_many([(table, key) for key in rest], False)
        versions.update(zip(rest, fetched, strict=True))
    return [versions.get(key) for key in keys]


def _current(row: Version, stored_record: Version) -> Current | None:
    if row is None:
        return None
    value, revision, _ = row
    if stored_record is None:
        return Current(value, revision)
    packed, record_revision, written_ns = stored_record
    record = command.read_expiry_record(packed)
    if record is None or (record.revision or record_revision) != revision:
        return Current(value, revision, record_revision=record_revision)
    _, start_ns = record.origin or (record_revision, written_ns)
    expires_ns = start_ns + round(record.seconds * NS_PER_S)
    reverted_to_ns = command.unpack_value(packed).get(_REVERTED_TO)
    return Current(value, revision, expires_ns, record_revision, reverted_to_ns)


def is_untouched(current: Current | None, change: RowChange) -> bool:
    """Whether the row is still `after`."""
    if current is None or change.after is None:
        return current is None and change.after is None
    # `Extend` is a write too, but it leaves the row's revision as it is.
    has_newer_record = (current.record_revision or 0) > max(change.index, current.revision)
    if has_newer_record and current.expires_ns != change.after_expires_ns:
        return False
    # Two timelines can give one revision to different writes.
    return current.revision == change.after.revision and _has_value(current, change.after)


def equals_before(current: Current | None, change: RowChange) -> bool:
    """Whether the row exists, and has the value and the expiry time of `before`."""
    if current is None or change.before is None or not _has_value(current, change.before):
        return False
    if current.expires_ns is None or change.before_expires_ns is None:
        return current.expires_ns == change.before_expires_ns
    if current.reverted_to_ns == change.before_expires_ns:
        return True
    return current.expires_ns == change.before_expires_ns - change.before_postponed_ns


def _has_value(current: Current, row: Row) -> bool:
    return values.are_equal(current.value, command.pack_value(row.value))
