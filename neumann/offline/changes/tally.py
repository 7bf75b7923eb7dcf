"""Counts the changes of each entry by kind and changed fields, on disk, and keeps a few as samples."""

from __future__ import annotations

import json
import marshal
from array import array
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple, TypeVar

from neumann.client.undo.row_change import RowChange
from neumann.offline.changes.filters import changed_fields, values_of
from neumann.offline.changes.spool import Spool, scratch_errors
from neumann.offline.changes.states import StateChange, public_change

_Item = TypeVar("_Item")

_SAMPLES_PER_ENTRY = 5
_ENTRIES_AT_ONCE = 32


class Series(NamedTuple):
    """The entries with changes of one kind and one set of fields, oldest first."""

    kind: str
    fields: tuple[str, ...]
    indexes: Sequence[int]
    times_ns: Sequence[int]
    sizes: Sequence[int]
    marks: Sequence[int]
    """For each entry, a hash of the new values that its first change gave to the fields."""


class Tally(Spool):
    """Call `add` for each entry and then `finish`, before you read it."""

    def __init__(self) -> None:
        super().__init__(
            "CREATE TABLE counts (kind, fields, entry, time_ns, size, mark, others, samples,"
            " PRIMARY KEY (kind, fields, entry)) WITHOUT ROWID"
        )
        self._pending: list[tuple[object, ...]] = []

    def add(self, changes: list[StateChange], others: list[str]) -> None:
        """A `history.Consumer`."""
        tables = _text_of(tuple(sorted(set(others)))) if others else "[]"
        alike: dict[tuple[str, tuple[str, ...]], tuple[object, list[StateChange]]] = {}
        for change in changes:
            old, new = values_of(change) if change.kind == "updated" else (None, None)
            _, group = alike.setdefault((change.kind, changed_fields(old, new)), (new, []))
            group.append(change)
        for (kind, fields), (new, group) in alike.items():
            samples = marshal.dumps([change.plain() for change in spread(group, _SAMPLES_PER_ENTRY)])
            mark = hash(repr([new.get(field) for field in fields])) if isinstance(new, dict) else 0
            index, time_ns = group[0].index, group[0].time_ns
            self._pending.append((kind, _text_of(fields), index, time_ns, len(group), mark, tables, samples))
        if len(self._pending) >= _ENTRIES_AT_ONCE:
            self.finish()

    @scratch_errors()
    def finish(self) -> None:
        """Write what is pending."""
        self._db.executemany(
            "INSERT INTO counts VALUES (?, ?, ?, ?, ?, ?, ?, ?) "
            "ON CONFLICT (kind, fields, entry) DO UPDATE SET size = size + excluded.size",
            self._pending,
        )
        self._pending.clear()

    def series(self) -> Iterator[Series]:
        """Only one series is in memory at a time, with 32 bytes for each entry."""
        with scratch_errors():
            rows = self._db.execute(
                "SELECT kind, fields, entry, time_ns, size, mark FROM counts ORDER BY 1, 2, 3"
            )
            for (kind, fields), entries in groupby(rows, itemgetter(0, 1)):
                indexes, times_ns, sizes, marks = array("q"), array("q"), array("q"), array("q")
                for _, _, index, time_ns, size, mark in entries:
                    indexes.append(index)
                    times_ns.append(time_ns)
                    sizes.append(size)
                    marks.append(mark)
                yield Series(kind, tuple(json.loads(fields)), indexes, times_ns, sizes, marks)

    @scratch_errors()
    def samples(
        self, kind: str, fields: tuple[str, ...], indexes: Sequence[int], cluster_id: str
    ) -> list[RowChange]:
        """Return the samples of these entries of a series."""
        changes = []
        for index in indexes:
            [(samples,)] = self._db.execute(
                "SELECT samples FROM counts WHERE kind = ? AND fields = ? AND entry = ?",
                (kind, _text_of(fields), index),
            )
            changes += [public_change(plain, cluster_id) for plain in marshal.loads(samples)]
        return changes

    @scratch_errors()
    def tables(self, kind: str, fields: tuple[str, ...], first: int, last: int) -> set[str]:
        """Return the tables of the other rows that these entries of a series wrote."""
        rows = self._db.execute(
            "SELECT DISTINCT others FROM counts WHERE kind = ? AND fields = ? AND entry BETWEEN ? AND ?",
            (kind, _text_of(fields), first, last),
        )
        return {table for (tables,) in rows for table in json.loads(tables)}

    @scratch_errors()
    def times_ns(self) -> tuple[int, int] | None:
        """Return the times of the first and the last change, if there is one."""
        [(first, last)] = self._db.execute("SELECT min(time_ns), max(time_ns) FROM counts")
        return None if first is None else (first, last)

    @scratch_errors()
    def by_time(self, start_ns: int, width_ns: int) -> list[tuple[int, str, int, int, int]]:
        """For each span of time and each kind, return the span's number, the kind, the number of changes, and
        the first and last index."""
        return self._db.execute(
            "SELECT (time_ns - ?) / ?, kind, sum(size), min(entry), max(entry) FROM counts GROUP BY 1, 2",
            (start_ns, width_ns),
        ).fetchall()


def spread(items: Sequence[_Item], count: int) -> Sequence[_Item]:
    """Return up to `count` items at equal distances."""
    if len(items) <= count:
        return items
    return [items[number * (len(items) - 1) // (count - 1)] for number in range(count)]


@lru_cache(256)
def _text_of(names: tuple[str, ...]) -> str:
    return json.dumps(names)
