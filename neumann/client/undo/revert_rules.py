"""Merges the changes of a row, and decides what a revert does with it. No I/O.

The decision is a three-way merge of `after`, `before` and the current row: of whole rows, or of some fields.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Any, NamedTuple

from msgspec.structs import replace

from neumann.client import arguments
from neumann.client.undo.change import Change, RowState, kind_between
from neumann.client.undo.fields import is_same, value_at
from neumann.client.undo.revert_check import Current
from neumann.errors import BadInput
from neumann.format.command import pack_value


class Action(Enum):
    """What a revert does with one change."""

    PUT = "put"
    REVIVE = "revive"
    """The row is absent, and `after` has expired. It is put back, although a client may have deleted it."""
    DELETE = "delete"
    EXPIRE = "expire"
    """The row is deleted, because `before` would have expired by now."""
    NONE = "none"
    CONFLICT = "conflict"
    REWRITTEN = "rewritten"
    """A conflict that `by_value` would accept."""
    OLDER = "older"
    """A conflict, because a write that is not selected came between this change and a newer one."""


WRITES = (Action.PUT, Action.REVIVE, Action.DELETE, Action.EXPIRE)
CONFLICTS = (Action.CONFLICT, Action.REWRITTEN, Action.OLDER)

Decision = tuple[Action, bytes | None]
"""An action, and the value that it puts."""


class Rules(NamedTuple):
    """The options of a revert. Without `fields`, it puts back whole rows."""

    skip_conflicts: bool = False
    fields: tuple[str, ...] = ()
    by_value: bool = False

    def decide(self, change: Change, current: Current | None, now_ns: int) -> Decision:
        if current is None and (change.before.packed is None or has_passed(change.before.expires_ns, now_ns)):
            return Action.NONE, None
        if self.fields:
            return _decide_fields(change, current, self.fields)
        return _decide_row(change, current, self.by_value or change.is_pending, now_ns)

    def merge(self, changes: Iterable[Change]) -> Iterator[tuple[Change, Action | None]]:
        """Yield the newest unbroken run of each row as one change, and then its older changes as conflicts.

        The changes are in key order, and the newest of each row comes first."""
        run = None
        previous = None
        conflict = None
        for change in changes:
            if previous is None or change.key != previous.key or change.table != previous.table:
                if run is not None:
                    yield run, None
                run = change
                conflict = None
            elif change.index == previous.index:
                raise _repeated(change)
            elif run is not None and self._leads_to(change, run):
                kind = kind_between(change.before, run.after)
                run = replace(run, before=change.before, kind=kind, writes=run.writes + change.writes)
            else:
                if run is not None:
                    yield run, None
                    run = None
                is_bridged = conflict is not Action.OLDER and _have_same_value(change.after, previous.before)
                conflict = Action.REWRITTEN if is_bridged else Action.OLDER
                yield change, conflict
            previous = change
        if run is not None:
            yield run, None

    def _leads_to(self, older: Change, newer: Change) -> bool:
        """Whether no other write that matters came between two changes of a row."""
        if older.after.packed is None or newer.before.packed is None:
            return older.after.packed is None and newer.before.packed is None
        if self.fields:
            return not altered_fields(older.after.value, newer.before.value, self.fields)
        if not _have_same_value(older.after, newer.before):
            return False
        return self.by_value or (
            older.after.revision == newer.before.revision and _kept_its_expiry(older, newer)
        )


def rules_of(skip_conflicts: bool, fields: Iterable[str] | None, by_value: bool) -> Rules:
    """Validate the arguments of `Store.revert`."""
    if fields is None:
        return Rules(skip_conflicts, (), by_value)
    names = [arguments.text("a field", name) for name in arguments.items("fields", fields)]
    if not names:
        raise BadInput("fields is empty", remedy="name a field, or leave fields out to revert whole rows")
    return Rules(skip_conflicts, tuple(dict.fromkeys(names)), by_value)


def has_passed(expires_ns: int | None, now_ns: int) -> bool:
    return expires_ns is not None and expires_ns <= now_ns


def _repeated(change: Change) -> BadInput:
    return BadInput(
        f"the changes contain {change.table}/{change.key} twice with index {change.index};"
        " nothing was written",
        remedy="pass each change once",
        detail={"table": change.table, "key": change.key},
    )


def _kept_its_expiry(older: Change, newer: Change) -> bool:
    """An `Extend` between the two changes leaves the revision as it is. A restore only postpones the time."""
    if older.after.expires_ns is None or newer.before.expires_ns is None:
        return older.after.expires_ns == newer.before.expires_ns
    return 0 <= newer.before.expires_ns - older.after.expires_ns <= newer.before.postponed_ns


# --- whole rows ----------------------------------------------------------------------------------


def _decide_row(change: Change, current: Current | None, by_value: bool, now_ns: int) -> Decision:
    if current is None:
        if change.after.packed is None:
            return Action.PUT, change.before.packed
        if has_passed(change.after.expires_ns, now_ns):
            return Action.REVIVE, change.before.packed
        return Action.CONFLICT, None
    if _equals_before(current, change):
        return Action.NONE, None
    if not _have_same_value(
        current, change.after
    ):  # Two timelines can give one revision to different writes.
        return Action.CONFLICT, None
    if not by_value and not is_same_write(current, change):
        return Action.REWRITTEN, None
    if change.before.packed is None:
        return Action.DELETE, None
    if has_passed(change.before.expires_ns, now_ns):
        return Action.EXPIRE, None
    return Action.PUT, change.before.packed


def is_same_write(current: Current, change: Change) -> bool:
    """Whether neither the row nor its expiry was written after the change."""
    if change.after.packed is None or current.revision != change.after.revision:
        return False
    # `Extend` is a write too, but it leaves the row's revision as it is.
    has_newer_record = (current.record_revision or 0) > max(change.index, current.revision)
    return not has_newer_record or current.due_ns == change.after.expires_ns


def _equals_before(current: Current, change: Change) -> bool:
    """Whether the row has the value and the expiry time of `before`."""
    if not _have_same_value(current, change.before):
        return False
    if current.due_ns is None or change.before.expires_ns is None:
        return current.due_ns == change.before.expires_ns
    if current.reverted_to_ns == change.before.expires_ns:
        return True
    return current.due_ns == change.before.due_ns


def _have_same_value(one: RowState, other: RowState) -> bool:
    if one.packed is None or other.packed is None:
        return False
    return one.packed == other.packed or is_same(one.value, other.value)


# --- fields --------------------------------------------------------------------------------------


def altered_fields(old: Any, new: Any, names: Iterable[str]) -> list[str]:
    """Return those of the names whose fields differ. A value that is not a map has no fields."""
    return [name for name in names if not is_same(value_at(old, (name,)), value_at(new, (name,)))]


def _decide_fields(change: Change, current: Current | None, names: Iterable[str]) -> Decision:
    """A conflict in one field leaves the whole row as it is, because its fields may belong together."""
    before = change.before.value
    after = change.after.value
    altered = altered_fields(before, after, names)
    if not altered:  # The changes of a run have cancelled each other.
        return Action.NONE, None
    if current is None:
        return Action.CONFLICT, None
    value = current.value
    damaged = altered_fields(before, value, altered)
    if not damaged:
        return Action.NONE, None
    if altered_fields(after, value, damaged) or not isinstance(before, dict) or not isinstance(value, dict):
        return Action.CONFLICT, None
    for name in damaged:
        if name in before:
            value[name] = before[name]
        else:
            del value[name]
    return Action.PUT, pack_value(value)
