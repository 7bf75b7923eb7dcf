"""A row with its expiry in one state of the store, and its change between two states."""

from __future__ import annotations

from typing import Any, NamedTuple

from neumann.client.undo.packed_change import PackedChange, Side
from neumann.client.undo.row_change import ExpiredChange, RestoredChange, RowChange
from neumann.format import command
from neumann.format.command import EXPIRY_TABLE, row_key
from neumann.format.history import History
from neumann.format.times import NS_PER_S
from neumann.storage.machine.apply import Lookup

_CLASSES: dict[str, type[RowChange]] = {"expired": ExpiredChange, "restored": RestoredChange}


class RowState(NamedTuple):
    """`packed` is None if the row is absent. `due_ns` is its expiry time as it was written, which later
    restores have postponed by `postponed_ns`."""

    packed: bytes | None = None
    revision: int = 0
    time_ns: int = 0
    due_ns: int | None = None
    postponed_ns: int = 0

    @property
    def content(self) -> tuple[bytes | None, int | None]:
        """What a diff compares. A restore postpones every expiry, which is not a change of a row."""
        return self.packed, self.due_ns

    @property
    def expires_ns(self) -> int | None:
        return None if self.due_ns is None else self.due_ns + self.postponed_ns


ABSENT = RowState()


class StateChange(NamedTuple):
    """A `RowChange` whose values are still packed."""

    table: str
    key: str
    before: RowState
    after: RowState
    kind: str
    writes: int
    index: int  # type: ignore[assignment]  # shadows tuple.index
    time_ns: int

    def plain(self) -> tuple[Any, ...]:
        """Return built-in types only, which are much faster to serialize."""
        table, key, before, after, kind, writes, index, time_ns = self
        return table, key, before[:], after[:], kind, writes, index, time_ns


_KIND = StateChange._fields.index("kind")


def public_change(plain: tuple[Any, ...], cluster_id: str) -> RowChange:
    """Return the public form of what `StateChange.plain` returned."""
    kind = plain[_KIND]
    return packed_change(plain, cluster_id).unpacked(_CLASSES.get(kind, RowChange))


def packed_change(plain: tuple[Any, ...], cluster_id: str) -> PackedChange:
    """Return what `StateChange.plain` returned in the form that a revert keeps."""
    table, key, old, new, _, writes, index, time_ns = plain
    before, before_expires_ns, postponed_ns = _side(old)
    after, after_expires_ns, _ = _side(new)
    return PackedChange(
        table,
        key,
        before,
        after,
        before_expires_ns,
        after_expires_ns,
        cluster_id,
        writes,
        index,
        time_ns,
        postponed_ns,
    )


def _side(state: tuple[Any, ...]) -> tuple[Side | None, int | None, int]:
    """Return the row, the expiry time and `postponed_ns` from the fields of a `RowState`."""
    packed, revision, time_ns, due_ns, postponed_ns = state
    if packed is None:
        return None, None, 0
    return (packed, revision, time_ns), None if due_ns is None else due_ns + postponed_ns, postponed_ns


def kind_between(before: RowState, after: RowState) -> str:
    """Return "inserted", "updated" or "deleted"."""
    if before.packed is None:
        return "inserted"
    return "deleted" if after.packed is None else "updated"


def read_state(lookup: Lookup, lineage: History, table: str, key: str, may_expire: bool = True) -> RowState:
    """Look up a row, and its expiry record if it `may_expire`."""
    packed, revision, time_ns = lookup(row_key(table, key)) or (None, 0, 0)
    if packed is None:
        return ABSENT
    if not may_expire:
        return RowState(packed, revision, time_ns)
    stored, record_revision, written_ns = lookup(record_address(table, key)) or (None, 0, 0)
    record = command.read_expiry_record(stored) if stored else None
    if record is None or (record.revision or record_revision) != revision:
        return RowState(packed, revision, time_ns)
    if record.origin is not None:
        _, written_ns = record.origin
    due_ns = written_ns + round(record.seconds * NS_PER_S)
    return RowState(packed, revision, time_ns, due_ns, lineage.undone_ns(written_ns))


def record_address(table: str, key: str) -> str:
    """Return the address of a row's expiry record."""
    return row_key(EXPIRY_TABLE, command.expiry_key(table, key))
