"""Changes as text for people."""

from __future__ import annotations

import json
import statistics
from collections import Counter, defaultdict
from collections.abc import Sequence

from neumann.cli import output
from neumann.cli.row_keys import key_text
from neumann.client.rows import Row
from neumann.client.undo.fields import MISSING, differences, path_text
from neumann.client.undo.row_change import RowChange
from neumann.format import values
from neumann.format.times import time_text
from neumann.offline.changes.result import RowChanges
from neumann.offline.changes.summary import TableSummary

_VALUE_CHARACTERS = 100
_PATTERNS_MAX = 100_000
"""The keys of a map can be data, and then each row has a pattern of its own."""
_PATTERNS_LISTED = 5
_PATTERN_CHARACTERS = 200
_TYPE_NAMES = {
    type(MISSING): "absent",
    type(None): "null",
    bool: "boolean",
    int: "number",
    float: "number",
    str: "text",
    list: "list",
    dict: "map",
}


class Summary:
    """Counts rows by table and kind, and lists the first `limit` of them."""

    def __init__(self, kinds: Sequence[str], limit: int) -> None:
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._kinds = kinds
        self._limit = limit
        self._rows: list[tuple[str, ...]] = []

    def add(self, change: RowChange, kind: str, remark: str = "") -> None:
        self.counts[change.table][kind] += 1
        if len(self._rows) < self._limit:
            mark = f"  [written {change.writes:,} times]" if change.writes > 1 else ""
            self._rows.append((row_name(change), kind, (remark or describe(change)) + mark))

    def text(self) -> str:
        if not self.counts:
            return "no row differs"
        rows = output.table(("row", "change", "details"), self._rows)
        if more := sum(counts.total() for counts in self.counts.values()) - len(self._rows):
            rows += f"\n... and {more:,} more; --limit N lists more"
        totals = [(table, *(counts[kind] for kind in self._kinds)) for table, counts in self.counts.items()]
        return f"{rows}\n\n{output.table(('table', *self._kinds), totals)}"


class Patterns:
    """Counts the updates of one table by a description, such as their `pattern_of`."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._total = 0

    def add(self, description: str) -> None:
        if pattern := shortened(description, _PATTERN_CHARACTERS):
            self._total += 1
            if pattern in self._counts or len(self._counts) < _PATTERNS_MAX:
                self._counts[pattern] += 1

    @property
    def are_mixed(self) -> bool:
        return len(self._counts) > 1

    def text(self) -> str:
        listed = self._counts.most_common(_PATTERNS_LISTED)
        if others := self._total - sum(rows for _, rows in listed):
            listed.append(("others", others))
        return "\n".join(f"{rows:>9,}  {output.one_line(pattern)}" for pattern, rows in listed)


def bounds_text(changes: RowChanges | TableSummary) -> str:
    """Return one line with the states that the bounds meant."""
    since, until = (
        f"{bound} ({time_text(bound.time_ns, 3) if bound.time_ns else 'the beginning'})"
        for bound in (changes.since, changes.until)
    )
    return f"from {since} to {until}"


def row_name(change: RowChange) -> str:
    return f"{output.one_line(change.table)}/{key_text(change.key)}"


def describe(change: RowChange) -> str:
    """Return the changed fields, or the whole value of an inserted or deleted row."""
    if change.before is None:
        return _whole(change.after, change.after_expires_ns)
    if change.after is None:
        return _whole(change.before, change.before_expires_ns)
    parts = [
        f"{path_text(path)}{': ' if path else ''}{_value(old)} -> {_value(new)}"
        for path, old, new in differences(change.before.value, change.after.value)
    ]
    if change.before_expires_ns != change.after_expires_ns:
        parts.append(f"expires {_expiry(change.before_expires_ns)} -> {_expiry(change.after_expires_ns)}")
    return ", ".join(parts) or "the same value"


def pattern_of(change: RowChange) -> str:
    """Return the nested fields that an update changed, with any change of type, and "" for other changes.

    The writes of one bug usually share a pattern, so it tells them from good writes to the same field."""
    if change.before is None or change.after is None:
        return ""
    parts = []
    for path, old, new in differences(change.before.value, change.after.value):
        old_type, new_type = _type_name(values.plain(old)), _type_name(values.plain(new))
        name = path_text(path) or "the value"
        parts.append(name if old_type == new_type else f"{name} ({old_type} -> {new_type})")
    if change.before_expires_ns != change.after_expires_ns:
        parts.append("the expiry")
    return ", ".join(sorted(parts))


def _type_name(value: object) -> str:
    if isinstance(value, dict) and values.looks_tagged(value):
        tag: str = next(iter(value))
        return "number" if tag == "$float" else tag.removeprefix("$")
    return _TYPE_NAMES[type(value)]


def typical(changes: Sequence[RowChange]) -> RowChange:
    """Return the first change that has the most common pattern."""
    patterns = [pattern_of(change) for change in changes]
    return changes[patterns.index(statistics.mode(patterns))]


def _whole(row: Row | None, expires_ns: int | None) -> str:
    value = _value(row.value if row else MISSING)
    return value if expires_ns is None else f"{value}, expires {_expiry(expires_ns)}"


def _value(value: object) -> str:
    return shortened("(absent)" if value is MISSING else json.dumps(values.plain(value), ensure_ascii=False))


def shortened(text: str, characters: int = _VALUE_CHARACTERS) -> str:
    return text if len(text) <= characters else f"{text[:characters]}..."


def _expiry(expires_ns: int | None) -> str:
    return "never" if expires_ns is None else time_text(expires_ns, 3)
