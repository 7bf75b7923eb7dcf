"""A temporary index for the inner table of an equality join. SQLite builds none for a virtual table.

The size of a table is unknown, so the index grows by as many rows as the scans in its place have read. A
single scan builds nothing, a few short scans of a large table stay cheap, and a join reads its inner table
about three times at most. The index is a temporary SQLite database: it spills to TMPDIR, and its memory
counts towards the heap limit. Without disk space there, the join compares every pair of rows.

A join gets the index only if one side of its equality is a plain column. In a LEFT JOIN, that column must
belong to the right table. `lower(a.x) = lower(b.x)` compares every pair, unlike `a.x = b.x COLLATE NOCASE` or
an expression that a `WITH ... AS MATERIALIZED` table has computed. An OR in a LEFT JOIN or in a correlated
subquery also prevents the index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from neumann.errors import BadInput
from neumann.format.table import Columns
from neumann.storage.query.columns import SqlValue
from neumann.storage.store.view import View

if TYPE_CHECKING:
    import apsw

_COPIED_BYTES_MAX = 2048
"""A larger value is read from the store again."""


class JoinIndex:
    """Finds every row whose cells may equal given values. SQLite then drops those that do not.

    The affinity of the comparison is unknown, so the index has the most lenient one: '5' is found for 5.
    `runs` are all rows of the table, and `cells` yields the indexed cells of each row of a run.
    """

    def __init__(
        self,
        database: Callable[[], apsw.Connection],
        name: str,
        collations: Sequence[str],
        runs: Iterator[Columns],
        cells: Callable[[Columns], Iterator[list[SqlValue]]],
    ) -> None:
        self._database, self._name, self._collations = database, name, collations
        self._runs: Iterator[Columns] | None = runs
        self._cells = cells
        self._columns = [f"c{number}" for number in range(len(collations))]
        self._select = (
            f"SELECT address, value, revision, time FROM {name} WHERE {' IS ? AND '.join(self._columns)} IS ?"
            " AND address >= ? AND address < ? ORDER BY address"
        )
        self._scanned = self._indexed = 0
        self._is_complete = False

    def counted(self, runs: Iterator[Columns]) -> Iterator[Columns]:
        """The runs of a scan that takes the place of the index."""
        for rows in runs:
            self._scanned += len(rows.keys)
            yield rows

    def grow(self) -> bool:
        """Index as many rows as were scanned. Returns whether the index is complete."""
        name = self._name
        while self._runs is not None and self._scanned and self._indexed <= self._scanned:
            if not self._indexed:
                typed = map("{} NUMERIC COLLATE {}".format, self._columns, self._collations)
                self._database().execute(
                    f"CREATE TABLE {name}(address, value, revision, time, {', '.join(typed)})"
                )
            if (rows := next(self._runs, None)) is None:
                columns = ", ".join(self._columns)
                self._database().execute(f"CREATE INDEX {name}_cells ON {name}({columns}, address)")
                self._runs, self._is_complete = None, True
                break
            self._indexed += len(rows.keys)
            values = [value if len(value or b"") <= _COPIED_BYTES_MAX else None for value in rows.values]
            copies = zip(rows.keys, values, rows.revisions, rows.times, self._cells(rows), strict=True)
            try:
                records = [(*copy[:4], *copy[4]) for copy in copies]
            except BadInput:  # a cell that SQL cannot hold; a scan refuses it only if the statement reads it
                self._runs = None
                break
            insert = f"INSERT INTO {name} VALUES (?, ?, ?, ?{', ?' * len(self._columns)})"
            self._database().executemany(insert, records)
        return self._is_complete

    def find(self, view: View, cells: Sequence[Any], low: str, high: str, reverse: bool) -> Iterator[Columns]:
        """The candidates in [low, high), in the order of their keys."""
        hits: Any = self._database().execute(self._select + (" DESC" if reverse else ""), (*cells, low, high))
        for address, value, revision, time_ns in hits:
            version = view.get(address) if value is None else None
            yield Columns((address,), (version[0] if version else value,), (revision,), (time_ns,))
