"""Keeps the intermediate results of a diff or a history on disk, so that their size does not limit them."""

from __future__ import annotations

import pickle
import sqlite3
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from neumann.client.undo.row_change import RowChange
from neumann.errors import StorageFailed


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


class _Spool:
    """A table in a private SQLite file, which has no name and so never outlives the process."""

    def __init__(self, schema: str) -> None:
        self._db = sqlite3.connect("", check_same_thread=False)  # another thread may consume the result
        weakref.finalize(self, self._db.close)
        self._db.execute(schema)


class TouchedRows(_Spool):
    """The rows that the log wrote."""

    def __init__(self) -> None:
        super().__init__(
            "CREATE TABLE touched (name, key, writes, entry, time_ns, PRIMARY KEY (name, key)) WITHOUT ROWID"
        )

    @scratch_errors()
    def add(self, rows: Iterable[tuple[str, str]], index: int, time_ns: int) -> None:
        """Count one write of each (table, key)."""
        self._db.executemany(
            "INSERT INTO touched VALUES (?, ?, 1, ?, ?) ON CONFLICT (name, key) "
            "DO UPDATE SET writes = writes + 1, entry = excluded.entry, time_ns = excluded.time_ns",
            [(table, key, index, time_ns) for table, key in rows],
        )

    def __iter__(self) -> Iterator[tuple[str, str, int, int, int]]:
        """Yield table, key, number of writes, and the index and time of the last write, in key order."""
        return self._db.execute("SELECT * FROM touched ORDER BY name, key")


class ChangeList(_Spool):
    """Changes, which are read back in the order of their indexes."""

    def __init__(self) -> None:
        super().__init__("CREATE TABLE changes (entry INTEGER PRIMARY KEY, change)")

    @scratch_errors()
    def add(self, change: RowChange) -> None:
        """Add a change whose index is new."""
        self._db.execute("INSERT INTO changes VALUES (?, ?)", (change.index, pickle.dumps(change)))

    def __iter__(self) -> Iterator[RowChange]:
        with scratch_errors():
            for (pickled,) in self._db.execute("SELECT change FROM changes ORDER BY entry"):
                yield pickle.loads(pickled)
