"""Keeps the intermediate results of a diff or a history on disk, so that their size does not limit them."""

from __future__ import annotations

import pickle
import sqlite3
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from neumann.client.undo.row_change import RowChange
from neumann.errors import StorageFailed
from neumann.offline.changes.states import RowState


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
        with scratch_errors():
            yield from self._db.execute("SELECT * FROM touched ORDER BY name, key")


class ChangeList(_Spool):
    """Changes, which are read back in the order in which they were added."""

    def __init__(self, cluster_id: str) -> None:
        super().__init__("CREATE TABLE changes (change)")
        self._cluster_id = cluster_id

    @scratch_errors()
    def add(
        self, table: str, key: str, before: RowState, after: RowState, writes: int, index: int, time_ns: int
    ) -> None:
        """Add a change. `index` and `time_ns` are those of the last of its `writes`."""
        fields = table, key, tuple(before), tuple(after), writes, index, time_ns
        self._db.execute("INSERT INTO changes VALUES (?)", (pickle.dumps(fields),))

    def __iter__(self) -> Iterator[RowChange]:
        with scratch_errors():
            for (pickled,) in self._db.execute("SELECT change FROM changes ORDER BY rowid"):
                table, key, old, new, writes, index, time_ns = pickle.loads(pickled)
                before = RowState(*old)
                after = RowState(*new)
                yield RowChange(
                    table,
                    key,
                    before.row(table, key),
                    after.row(table, key),
                    before.expires_ns,
                    after.expires_ns,
                    self._cluster_id,
                    writes,
                    index,
                    time_ns,
                    before.postponed_ns,
                )
