"""A change as a revert keeps it: validated, and with values that are decoded only if necessary."""

from __future__ import annotations

import reprlib
from typing import NamedTuple

from neumann.client.arguments import count, text
from neumann.client.rows import Row, row_of
from neumann.client.undo.row_change import PendingChange, RowChange
from neumann.errors import BadInput
from neumann.format import command, limits

_FORMAT_LIMITS = command.Limits(key_bytes_max=limits.KEY_BYTES_MAX)

Side = tuple[bytes, int, int]
"""The packed value, the revision and the time of a row."""


class PackedChange(NamedTuple):
    """The fields of a `RowChange`, and whether it is a `PendingChange`."""

    table: str
    key: str
    before: Side | None
    after: Side | None
    before_expires_ns: int | None
    after_expires_ns: int | None
    cluster_id: str
    writes: int
    index: int  # type: ignore[assignment]  # shadows tuple.index
    time_ns: int
    before_postponed_ns: int
    is_pending: bool = False

    @property
    def size(self) -> int:
        """Roughly its bytes in memory."""
        sides = (len(self.before[0]) if self.before else 0) + (len(self.after[0]) if self.after else 0)
        return len(self.key) + sides

    def unpacked(self) -> RowChange:
        table, key, before, after, *rest, _ = self
        return RowChange._make((table, key, row_of(table, key, before), row_of(table, key, after), *rest))


def pack_change(change: RowChange) -> PackedChange:
    """Raise BadInput if the change is invalid."""
    table = text("the table of a change", change.table)
    key = text("the key of a change", change.key)
    command.check_names(table, key, _FORMAT_LIMITS)
    if command.is_internal_table(table):
        raise BadInput(f"{table} is an internal table, which cannot be reverted; nothing was written")
    return PackedChange(
        table,
        key,
        _side(change.before),
        _side(change.after),
        count("before_expires_ns", change.before_expires_ns),
        count("after_expires_ns", change.after_expires_ns),
        change.cluster_id,
        change.writes,
        count("index", change.index) or 0,
        change.time_ns,
        change.before_postponed_ns,
        isinstance(change, PendingChange),
    )


def _side(row: object) -> Side | None:
    if row is None:
        return None
    if not isinstance(row, Row):
        raise BadInput(f"before and after must each be a Row or None, not {reprlib.repr(row)}")
    return command.pack_value(row.value), row.revision, row.time_ns
