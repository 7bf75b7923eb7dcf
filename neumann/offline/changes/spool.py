"""Keeps the intermediate results of a diff or a history on disk, so that their size does not limit them."""

from __future__ import annotations

import pickle
import sqlite3
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any

from neumann.errors import StorageFailed
from neumann.offline.changes.selection import RowName, Write
from neumann.offline.changes.states import StateChange

_CHANGES_AT_ONCE = 16


@contextmanager
def scratch_errors() -> Iterator[None]:
    """Report the failure of a temporary file as StorageFailed."""
    try:
        yield
    except (sqlite3.OperationalError, OSError) as error:
        raise StorageFailed(
            f"a temporary file cannot be used: {error}",
            remedy="set TMPDIR to a directory with more disk space",
        ) from error


class Spool:
    """Tables in a private SQLite file, which has no name and so never outlives the process."""

    def __init__(self, schema: str) -> None:
        self._db = sqlite3.connect("", check_same_thread=False)  # another thread may consume the result
        weakref.finalize(self, self._db.close)
        self._db.executescript(schema)


class TouchedRows(Spool):
    """The rows that the log wrote."""

    def __init__(self) -> None:
        super().__init__(
            "CREATE TABLE touched (name, key, writes, entry, time_ns, is_live, deleted_at,"
            " PRIMARY KEY (name, key)) WITHOUT ROWID"
        )

    @scratch_errors()
    def add(self, rows: Iterable[tuple[RowName, Write]], index: int, time_ns: int) -> None:
        """Count one write of each row."""
        deletes = Write.DELETE, Write.EXPIRE
        self._db.executemany(
            "INSERT INTO touched VALUES (?, ?, 1, ?, ?, ?, 0) ON CONFLICT (name, key) "
            "DO UPDATE SET writes = writes + 1, entry = excluded.entry, time_ns = excluded.time_ns, "
            "is_live = excluded.is_live, deleted_at = CASE WHEN is_live THEN ? ELSE deleted_at END",
            [
                (table, key, index, time_ns, int(write not in deletes), index if write is Write.DELETE else 0)
                for (table, key), write in rows
            ],
        )

    def __iter__(self) -> Iterator[tuple[str, str, int, int, int, int, int]]:
        """Yield table, key, number of writes, the index and time of the last write, the index at which a
        client deleted the last value that this log put or 0, and whether the last write kept the row. The
        rows are in key order."""
        with scratch_errors():
            yield from self._db.execute(
                "SELECT name, key, writes, entry, time_ns, deleted_at, is_live"
                " FROM touched ORDER BY name, key"
            )


class ChangeList(Spool):
    """Changes, which are read back in the order in which they were added."""

    def __init__(self) -> None:
        # A page of the default size holds only one group, and each page costs a system call.
        super().__init__("PRAGMA page_size = 16384; CREATE TABLE changes (pickled)")
        self.count = 0

    def extend(self, changes: Iterable[StateChange]) -> None:
        """`changes` may read the repository, whose errors are not those of the temporary file."""
        remaining = iter(changes)
        while group := [change.plain() for change in islice(remaining, _CHANGES_AT_ONCE)]:
            with scratch_errors():
                self._db.execute("INSERT INTO changes VALUES (?)", (pickle.dumps(group),))
            self.count += len(group)

    def read(self) -> Iterator[tuple[Any, ...]]:
        """Yield the changes in the form of `StateChange.plain`."""
        with scratch_errors():
            for (pickled,) in self._db.execute("SELECT pickled FROM changes ORDER BY rowid"):
                yield from pickle.loads(pickled)
