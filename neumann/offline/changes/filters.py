"""`where` and `only`, which select changes by their content."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any

from neumann.client.arguments import text
from neumann.client.undo.change import Change
from neumann.client.undo.fields import changed_fields
from neumann.errors import BadInput
from neumann.format import values
from neumann.format.command import pack_value

KINDS = ("inserted", "updated", "deleted", "expired", "restored")

_DECIMAL_TEXT = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]{1,6})?")


class Filter:
    """See `Repository.history`. Raises BadInput if an argument is invalid."""

    def __init__(self, where: Mapping[str, Any] | None = None, only: str | None = None) -> None:
        if only is not None and only not in KINDS:
            raise BadInput(f"invalid kind of change {only!r}", remedy=f"use one of {', '.join(KINDS)}")
        if where is not None and (not isinstance(where, Mapping) or not where):
            raise BadInput(
                f"where must map at least one field to its new value, but is {where!r}",
                remedy='write where={"total": 0}, or leave it out',
            )
        if where and only not in (None, "updated"):
            raise BadInput(
                f"where selects updates, so no change can also be {only}", remedy="leave out one of the two"
            )
        self._kind = "updated" if where else only
        self.accepts_all = self._kind is None
        self._wanted = {text("a field", name): _wanted(value) for name, value in (where or {}).items()}
        self.where_fields = tuple(self._wanted)

    def accepts(self, change: Change) -> bool:
        if self._kind not in (None, change.kind):
            return False
        if not self._wanted:
            return True
        old, new = change.before.value, change.after.value
        if not isinstance(new, dict):
            return False
        for name in self._wanted:
            if name not in new:
                _refuse_nested(name, new)
        if not all(name in new and _matches(new[name], wanted) for name, wanted in self._wanted.items()):
            return False
        return self._wanted.keys() <= set(changed_fields(old, new))


def _refuse_nested(name: str, row: Mapping[str, Any]) -> None:
    """A name may contain a dot. But if it is a path into this row, "no change" would be a wrong answer."""
    outer, dot, _ = name.partition(".")
    if dot and isinstance(row.get(outer), dict | list):
        raise BadInput(
            f"where takes only top-level fields, and {name!r} is nested in {outer!r}",
            remedy="filter the result of Repository.history, or the lines of history --format json",
        )


def parse_conditions(conditions: Sequence[str]) -> dict[str, Any] | None:
    """Return `where` for the texts of --where. Each is FIELD=VALUE, with JSON or plain text as the value."""
    wanted: dict[str, Any] = {}
    for condition in conditions:
        field, equals, value = condition.partition("=")
        if not field or not equals or field[-1] in "<>! " or value.startswith("="):
            raise BadInput(
                f"invalid --where {condition!r}",
                remedy="give a field and its new value, as in --where total=0",
            )
        if field in wanted:
            raise BadInput(f"--where names {field!r} twice", remedy="run the command once for each value")
        wanted[field] = values.stored(_parse_value(value))
    return wanted or None


def condition_text(field: str, value: str | float | None) -> str:
    """Return the text that `parse_conditions` reads as this field and value."""
    is_word = isinstance(value, str) and value.isalnum() and _parse_value(value) == value
    return f"{field}={value if is_word else json.dumps(value, ensure_ascii=False)}"


def _parse_value(value: str) -> Any:
    try:
        return values.parse(value.encode(errors="surrogateescape"))
    except BadInput:  # plain text
        return value


def _wanted(value: object) -> Decimal | bytes:
    """A finite number is compared as a decimal, and any other value in its packed form."""
    number = _number(value)
    return pack_value(value) if number is None else number


def _number(value: object) -> Decimal | None:
    if isinstance(value, bool) or not isinstance(value, int | float | Decimal):
        return None
    number = Decimal(str(value)) if isinstance(value, float) else Decimal(value)
    return number if number.is_finite() else None


def _matches(value: object, wanted: Decimal | bytes) -> bool:
    if isinstance(wanted, bytes):
        return values.are_equal(pack_value(value), wanted)
    if isinstance(value, str):
        return _DECIMAL_TEXT.fullmatch(value) is not None and Decimal(value) == wanted
    return _number(value) == wanted
