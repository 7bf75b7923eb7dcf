"""What a revert does with one change."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from neumann.client.undo.change import RowState
from neumann.client.undo.conditions import is_numeric
from neumann.client.undo.fields import Path, expiry_text, path_text, value_text


class Action(Enum):
    """What happens to the row."""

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
_CONFLICTS = (Action.CONFLICT, Action.REWRITTEN, Action.OLDER)


class FieldConflict(NamedTuple):
    """A field to which another write gave the value `later`, as text for people."""

    name: str
    later: str
    is_number: bool = False


class Decision(NamedTuple):
    """An action, and the value that it puts. A merge can put a value although some `fields` conflict."""

    action: Action
    value: bytes | None = None
    keeps_expiry: bool = False
    fields: tuple[FieldConflict, ...] = ()

    @property
    def is_conflict(self) -> bool:
        return bool(self.fields) or self.action in _CONFLICTS


def field_conflict(path: Path, written: object, later: object) -> FieldConflict:
    return FieldConflict(
        path_text(path) or "(value)", value_text(later), is_numeric(written) and is_numeric(later)
    )


def expiry_conflict(later: RowState) -> FieldConflict:
    return FieldConflict("(expiry)", expiry_text(later.expires_ns))
