"""A change as a revert keeps it: validated, and with values that are decoded only if necessary."""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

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
        before, after = self.before, self.after
        return len(self.key) + (len(before[0]) if before else 0) + (len(after[0]) if after else 0)

    def unpacked(self, change_class: type[RowChange] = RowChange) -> RowChange:
        table, key, before, after = self[:4]
        rest = self[4:-1]  # Both classes have these fields in the same order.
        return change_class(table, key, row_of(table, key, before), row_of(table, key, after), *rest)


@runtime_checkable
class StoredChanges(Protocol):
    """The result of a diff or a history. Its changes come from a store, so they need no validation."""

    @property
    def is_used_up(self) -> bool:
        """Whether it had changes, and all of them were read."""

    def _packed(self) -> Iterator[PackedChange]:
        """Yield the remaining changes, with their values as they were stored."""


def pack_changes(changes: Iterable[RowChange]) -> Iterator[PackedChange]:
    """Take the argument of a revert. The iterator raises BadInput at the first invalid change."""
    if isinstance(changes, RowChange) or not isinstance(changes, Iterable):
        raise BadInput(f"changes must be an iterable of RowChange, not {reprlib.repr(changes)}")
    if not isinstance(changes, StoredChanges):
        return (_pack_change(change) for change in changes)
    if changes.is_used_up:
        raise BadInput(
            "these changes have already been read to their end; nothing was written",
            remedy="keep them in a list to use them twice, or call diff or history again",
        )
    return changes._packed()  # noqa: SLF001  (private, so that `PackedChange` stays out of the public API)


def _pack_change(change: object) -> PackedChange:
    if not isinstance(change, RowChange):
        raise BadInput(f"revert takes the changes of Repository.diff, not {reprlib.repr(change)}")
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
    packed = command.pack_value(row.value)
    try:
        command.unpack_value(packed)
    except (TypeError, ValueError) as error:  # as for a map with a tuple as a key
        raise BadInput(f"the value of {row.table}/{row.key} cannot be stored: {error}") from error
    return packed, row.revision, row.time_ns
