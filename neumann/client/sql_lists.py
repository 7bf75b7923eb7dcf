"""Decides which values of an SQL template are lists, and checks the items of a list after IN.

sql_template.py gives each item its own `?`, so that SQLite treats the list like a literal one.
A subquery such as `json_each` would not do: SQLite converts none of its values, so 7 would miss the key "7".
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence, Set, ValuesView
from enum import Enum
from itertools import islice
from typing import TypeIs

from neumann.errors import BadInput, TooLarge

PARAMETERS_MAX = 32_766
"""SQLite's limit for one statement."""

_ITERABLE_SCALARS = (str, bytes, bytearray, memoryview, Enum)
_JOIN_THE_KEY = "for a tuple key, pass neumann.key(*parts)"


def has_items(value: object) -> bool:
    """Return whether a value consists of several, even if it cannot serve as a list."""
    return isinstance(value, Iterable) and not isinstance(value, _ITERABLE_SCALARS)


def _is_list(value: object) -> TypeIs[Collection[object]]:
    # Not every iterable counts: a generator is empty in a second query, and a DataFrame yields its names.
    return isinstance(value, Sequence | Set | ValuesView) and has_items(value)


def refuse_list(name: str, value: object) -> None:
    """Raise BadInput if the value of this placeholder, which does not follow IN, is a list."""
    if _is_list(value):
        raise BadInput(
            f"{name} is a {type(value).__name__}, but a parameter is a single value",
            remedy=f"to match any of its items, write it alone after IN; {_JOIN_THE_KEY}",
        )


def remedy_for_items(value: object) -> str:
    """Return the remedy for a parameter that has several values, or else ""."""
    if not has_items(value) or isinstance(value, Mapping):
        return ""
    placeholder = "{values.tolist()}" if hasattr(value, "tolist") else "{values}"
    return f'to match any of its items, write IN in a template string: t"... WHERE key IN {placeholder}"'


def _how_to_make_list(value: object) -> str:
    # `list(column)` would give NumPy's own scalars, which are refused too.
    if has_items(value) and hasattr(value, "tolist"):
        return "convert it with .tolist()"
    return "pass the values as a list"


def items_of(name: str, value: object, *, items_max: int, is_negated: bool) -> list[object]:
    """Return the items of the placeholder after IN, or with `is_negated` after NOT IN."""
    if not _is_list(value):
        raise BadInput(
            f"{name} follows IN, so it must be a list, a tuple or a set, not {type(value).__name__}",
            remedy=_how_to_make_list(value),
        )

    items = list(islice(value, max(items_max, 0) + 1))  # A range may be too long even for `len`.
    if len(items) > items_max:
        raise TooLarge(
            f"{name} has too many items: a statement takes at most {PARAMETERS_MAX:,} values",
            remedy="read the rows with get_many or scan, and filter them in Python",
        )

    if any(isinstance(item, tuple | list) for item in items):
        raise BadInput(f"an item of {name} has several parts, but must be one value", remedy=_JOIN_THE_KEY)
    if is_negated and any(map(_is_null, items)):
        raise BadInput(
            f"{name} has None or NaN, with which NOT IN is true for no row", remedy="leave it out of the list"
        )
    return items


def _is_null(item: object) -> bool:
    """Return whether SQLite takes this item for NULL. Pandas gives NaN for a missing value."""
    return item is None or (isinstance(item, float) and math.isnan(item))
