"""Finds the transactions of which a revert would undo only a part. A batch is a transaction too."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from neumann.client.undo.source import JobCounts, Kept, SplitTransactions
from neumann.client.undo.spool import Spool, decode, encode, scratch_errors
from neumann.offline.changes.selection import RowName

_INDEXES_LISTED = 5


class Transactions(Spool):
    """The entries that wrote a selected row and any other row or job."""

    def __init__(self) -> None:
        super().__init__(
            "CREATE TABLE entries (entry, rows);"
            "CREATE TABLE jobs (entry, encoded);"
            "CREATE TABLE ignored (name, key, PRIMARY KEY (name, key)) WITHOUT ROWID;"
            "CREATE TABLE kept (name, key, entry, includes_older, is_partial,"
            " PRIMARY KEY (name, key, includes_older, entry)) WITHOUT ROWID"
        )
        self._separate_jobs = Counter[str]()

    def add(self, index: int, selected: Collection[RowName], others: Collection[str]) -> None:
        """`others` has the table of each other row that the entry wrote."""
        if selected and len(selected) + len(others) > 1:
            rows = encode((selected, dict(Counter(others))))
            with scratch_errors():
                self._db.execute("INSERT INTO entries VALUES (?, ?)", (index, rows))

    def add_jobs(self, index: int, selected: Collection[RowName], jobs: JobCounts) -> None:
        """Keep the jobs of an entry. Without a selected row, they were queued separately."""
        if not selected:
            self._separate_jobs.update(jobs.added)
            return
        with scratch_errors():
            self._db.execute("INSERT INTO jobs VALUES (?, ?)", (index, encode((selected, *map(dict, jobs)))))

    @scratch_errors()
    def ignore(self, table: str, key: str) -> None:
        """The writes of this row have cancelled each other, so a revert neither undoes nor leaves them."""
        self._db.execute("INSERT INTO ignored VALUES (?, ?)", (table, key))

    @scratch_errors()
    def splits(self, kept: Iterable[Kept]) -> SplitTransactions:
        """See `RowChanges.split_transactions`."""
        has_exceptions = self._keep(kept)
        entries = 0
        tables = Counter[str]()
        indexes: list[int] = []
        for index, rows in self._db.execute("SELECT * FROM entries ORDER BY rowid"):
            selected, others = decode(rows)
            undone, left = self._divide(index, selected) if has_exceptions else (len(selected), [])
            if undone and (others or left):
                entries += 1
                tables.update(others)
                tables.update(left)
                if len(indexes) < _INDEXES_LISTED:
                    indexes.append(index)
        return SplitTransactions(entries, dict(tables.most_common()), tuple(indexes))

    @scratch_errors()
    def jobs(self, left_out: Iterable[Kept], *, with_separate: bool) -> JobCounts:
        """See `Source.jobs`."""
        has_exceptions = self._keep(left_out)
        total = JobCounts(self._separate_jobs.copy() if with_separate else Counter(), Counter())
        for index, encoded in self._db.execute("SELECT * FROM jobs"):
            selected, added, finished = decode(encoded)
            undone, _ = self._divide(index, selected) if has_exceptions else (len(selected), [])
            if undone:
                total.added.update(added)
                total.finished.update(finished)
        return total

    def _keep(self, kept: Iterable[Kept]) -> bool:
        """Set the writes that `_divide` takes as kept. Return whether any row is kept or ignored."""
        self._db.execute("DELETE FROM kept")
        self._db.executemany("INSERT OR IGNORE INTO kept VALUES (?, ?, ?, ?, ?)", kept)
        return bool(self._db.execute("SELECT 1 FROM kept UNION ALL SELECT 1 FROM ignored").fetchone())

    def _divide(self, index: int, selected: Iterable[RowName]) -> tuple[int, list[str]]:
        """Return the number of rows that are undone, and the table of each one that is kept. A row that is
        partly merged counts as both."""
        undone = 0
        left = []
        for table, key in selected:
            is_ignored, is_left_out, is_partial = self._db.execute(
                "SELECT (SELECT 1 FROM ignored WHERE name = :table AND key = :key),"
                " (SELECT 1 FROM kept"
                "  WHERE name = :table AND key = :key AND includes_older = 0 AND entry = :index),"
                " (SELECT is_partial FROM kept"
                "  WHERE name = :table AND key = :key AND includes_older = 1 AND entry >= :index"
                "  ORDER BY entry)",
                {"table": table, "key": key, "index": index},
            ).fetchone()
            is_kept = is_left_out or is_partial is not None
            if is_kept:
                left.append(table)
            if is_partial or not (is_kept or is_ignored):
                undone += 1
        return undone, left
