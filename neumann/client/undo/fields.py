"""Which fields of two values differ. Filters, summaries, previews and merges all use this. No I/O."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from typing import Any

from neumann.format import values
from neumann.format.times import time_text

MISSING: Any = object()
"""The value of a field that a map does not have."""

Path = tuple[Any, ...]
"""The keys that lead to a nested field. The empty path means the whole value."""

_EXACT_TYPES = frozenset({str, int, bool, bytes, type(None), type(MISSING)})
"""Two equal values of one of these types are identical. That is not so for -0.0, or for [1] and [1.0]."""
_NAME_TYPES = frozenset({str, int, bytes})
_VALUE_CHARACTERS = 100
_LEVELS_MAX = 100
"""A deeper map is one value, which keeps the comparison within Python's recursion limit."""


def is_same(one: Any, other: Any) -> bool:
    """Whether two values have the same types and contents. The order of a map's keys does not matter."""
    if type(one) is not type(other):
        return False
    return bool(one == other) if type(one) in _EXACT_TYPES else values.are_identical(one, other)


def changed_fields(old: Any, new: Any) -> tuple[str, ...]:
    """Return the sorted top-level fields that differ. Only a map has fields."""
    keys = _changed_keys(old if isinstance(old, dict) else {}, new if isinstance(new, dict) else {})
    return tuple(sorted(map(str, keys)))


def differences(old: Any, new: Any, path: Path = ()) -> Iterator[tuple[Path, Any, Any]]:
    """Yield each nested field that differs, with its two values. A list is one value."""
    if has_fields(old) and has_fields(new) and len(path) < _LEVELS_MAX:
        for key in _changed_keys(old, new):
            yield from differences(old.get(key, MISSING), new.get(key, MISSING), (*path, key))
    elif not is_same(old, new):
        yield path, old, new


def differences_in(old: Any, new: Any, names: Collection[str]) -> Iterator[tuple[Path, Any, Any]]:
    """Yield the differences within these top-level fields, or all of them if there are no names."""
    if not names:
        yield from differences(old, new)
    for name in names:
        yield from differences(value_at(old, (name,)), value_at(new, (name,)), (name,))


def has_fields(value: Any) -> bool:
    """Whether this is a map whose keys can name fields. Python confuses the keys 1.0 and True with 1."""
    return isinstance(value, dict) and _NAME_TYPES.issuperset(map(type, value))


def value_at(value: Any, path: Path) -> Any:
    """Return a nested field, or MISSING."""
    for key in path:
        value = value.get(key, MISSING) if isinstance(value, dict) else MISSING
    return value


def path_text(path: Path) -> str:
    return ".".join(map(str, path))


def value_text(value: object) -> str:
    """Return the start of a value, for people."""
    return shortened("(absent)" if value is MISSING else json.dumps(values.plain(value), ensure_ascii=False))


def shortened(text: str, characters: int = _VALUE_CHARACTERS) -> str:
    return text if len(text) <= characters else f"{text[:characters]}..."


def expiry_text(expires_ns: int | None) -> str:
    return "never" if expires_ns is None else time_text(expires_ns, 3)


def _changed_keys(old: dict[Any, Any], new: dict[Any, Any]) -> list[Any]:
    changed = [key for key, value in old.items() if not is_same(value, new.get(key, MISSING))]
    return changed + [key for key in new if key not in old]
