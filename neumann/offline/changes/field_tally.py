"""Counts the updates of one field by program and by new value."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple
from zlib import crc32

from neumann.client.undo.change import Change
from neumann.client.undo.conditions import can_name, match_key, number_of
from neumann.client.undo.fields import MISSING, value_at
from neumann.client.undo.spool import decode, encode, scratch_errors
from neumann.offline.changes.tally import Likeness, Tally

_FREQUENT_CHANGES = 2
"""A value gets its sample with this change, so that values which never repeat take little space."""
_CHANGES_AT_ONCE = 32

_COUNT = f"""
INSERT INTO new_values VALUES (?1, ?2, ?3, 1, 1, ?4, ?4, ?5, ?5, NULL)
ON CONFLICT (series, match_key) DO UPDATE SET
    spelling = CASE WHEN spelling = ?3 THEN spelling ELSE '' END,
    changes = changes + 1,
    entries = entries + (last_entry != ?4),
    last_entry = ?4,
    last_ns = ?5,
    sample = CASE WHEN changes + 1 = {_FREQUENT_CHANGES} THEN ?6 ELSE sample END
"""


class FrequentValue(NamedTuple):
    """The updates of a series that --where selects with this value."""

    value: Any
    sample: Change
    changes: int
    entries: int
    first_index: int
    last_index: int
    first_ns: int
    last_ns: int


class FieldTally(Tally):
    """Takes the updates that changed `field`. Whatever else they changed, a program has one series a table.

    A number matches several texts, such as "0.0" and "0.00", so those are counted together. `spelling` keeps
    a text as long as it is the only form of its value, so that a postal code is not shown as a number."""

    def __init__(self, writers: Sequence[str], field: str) -> None:
        super().__init__(writers)
        self._db.execute(
            "CREATE TABLE new_values (series, match_key, spelling, changes, entries, first_entry, last_entry,"
            " first_ns, last_ns, sample, PRIMARY KEY (series, match_key)) WITHOUT ROWID"
        )
        self.field = field
        self._pending_values: list[tuple[object, ...]] = []

    def _group(
        self, changes: list[Change], writer: str | None
    ) -> Iterator[tuple[Likeness, int, list[Change]]]:
        by_table: dict[str, list[Change]] = {}
        for change in changes:
            by_table.setdefault(change.table, []).append(change)
        for table, updates in by_table.items():
            likeness = Likeness(table, writer, "updated", (self.field,))
            self._count_values(self._id_of(likeness), updates)
            value = value_at(updates[0].after.value, (self.field,))
            yield likeness, crc32(repr(value).encode()), updates

    def _count_values(self, series: int, updates: list[Change]) -> None:
        for change in updates:
            value = value_at(change.after.value, (self.field,))
            if value is MISSING or (key := match_key(value)) is None:
                continue
            spelling = value if isinstance(value, str) else ""
            self._pending_values.append((series, key, spelling, change.index, change.time_ns, encode(change)))
            if len(self._pending_values) >= _CHANGES_AT_ONCE:
                self._write_values()

    @scratch_errors()
    def _write_values(self) -> None:
        self._db.executemany(_COUNT, self._pending_values)
        self._pending_values.clear()

    def frequent_values(self, likeness: Likeness) -> Iterator[FrequentValue]:
        """Yield the repeated values of a series that --where can name, the most frequent first."""
        self._write_values()
        with scratch_errors():
            for spelling, encoded, *counts in self._db.execute(
                "SELECT spelling, sample, changes, entries, first_entry, last_entry, first_ns, last_ns"
                " FROM new_values WHERE series = ? AND sample IS NOT NULL ORDER BY changes DESC, first_entry",
                (self._id_of(likeness),),
            ):
                sample = decode(encoded, type=Change)
                value = sample.after.value[self.field]
                if not spelling and (number := number_of(value)) is not None:
                    value = number
                if can_name(self.field, value):
                    yield FrequentValue(value, sample, *counts)
