"""Finds the transactions of which a revert would undo only a part. A batch is a transaction too."""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from neumann.client.undo.row_change import RowChange
from neumann.offline.changes.selection import RowName
from neumann.offline.changes.spool import Spool, scratch_errors

_INDEXES_LISTED = 5


class SplitTransactions(NamedTuple):
    """The log entries of which a revert undoes some rows, and leaves others."""

    entries: int
    tables: dict[str, int]
    """The number of writes that are left, by table."""
    indexes: tuple[int, ...]
    """The first few of these entries."""


class Transactions(Spool):
    """The entries that wrote a selected row and any other row."""

    def __init__(self) -> None:
        super().__init__(
            "CREATE TABLE entries (entry, rows);"
            "CREATE TABLE exceptions (name, key, conflict_at, PRIMARY KEY (name, key)) WITHOUT ROWID"
        )

    def add(self, index: int, selected: Collection[RowName], others: Collection[str]) -> None:
        """`others` has the table of each other row that the entry wrote."""
        if selected and len(selected) + len(others) > 1:
            rows = pickle.dumps((selected, dict(Counter(others))))
            with scratch_errors():
                self._db.execute("INSERT INTO entries VALUES (?, ?)", (index, rows))

    @scratch_errors()
    def ignore(self, table: str, key: str) -> None:
        """The writes of this row have cancelled each other, so a revert neither undoes nor leaves them."""
        self._db.execute("INSERT INTO exceptions VALUES (?, ?, NULL)", (table, key))

    @scratch_errors()
    def splits(self, conflicts: Iterable[RowChange]) -> SplitTransactions:
        """See `RowChanges.split_transactions`."""
        self._db.execute("DELETE FROM exceptions WHERE conflict_at IS NOT NULL")
        self._db.executemany(
            "INSERT INTO exceptions VALUES (?, ?, ?) ON CONFLICT (name, key) "
            "DO UPDATE SET conflict_at = max(conflict_at, excluded.conflict_at)",
            ((change.table, change.key, change.index) for change in conflicts),
        )
        has_exceptions = self._db.execute("SELECT 1 FROM exceptions").fetchone() is not None
        entries = 0
        tables = Counter[str]()
        indexes: list[int] = []
        for index, rows in self._db.execute("SELECT * FROM entries ORDER BY rowid"):
            selected, others = pickle.loads(rows)
            undone, kept = self._divide(index, selected) if has_exceptions else (len(selected), [])
            if undone and (others or kept):
                entries += 1
                tables.update(others)
                tables.update(kept)
                if len(indexes) < _INDEXES_LISTED:
                    indexes.append(index)
        return SplitTransactions(entries, dict(tables.most_common()), tuple(indexes))

    def _divide(self, index: int, selected: Iterable[RowName]) -> tuple[int, list[str]]:
        """Return the number of rows that are undone, and the table of each one that a conflict keeps."""
        undone = 0
        kept = []
        for row in selected:
            match self._db.execute(
                "SELECT conflict_at FROM exceptions WHERE name = ? AND key = ?", row
            ).fetchone():
                case (None,):
                    pass
                case (conflict_at,) if index <= conflict_at:
                    kept.append(row[0])
                case _:
                    undone += 1
        return undone, kept
