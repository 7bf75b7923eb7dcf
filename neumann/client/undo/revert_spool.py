"""The input of a revert, validated and kept on disk, with what the check decided for each row."""

from __future__ import annotations

import reprlib
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

from neumann.client.arguments import count, text
from neumann.client.rows import Row, row_of
from neumann.client.undo.row_change import RowChange
from neumann.errors import BadInput, StorageFailed
from neumann.format import command, limits

_FORMAT_LIMITS = command.Limits(key_bytes_max=limits.KEY_BYTES_MAX)
_SCHEMA = """
    CREATE TABLE changes (name TEXT, key TEXT, packed BLOB, PRIMARY KEY (name, key));
    CREATE TABLE conflicts (name TEXT, key TEXT, PRIMARY KEY (name, key)) WITHOUT ROWID;
    CREATE TABLE steps (
        name TEXT, key TEXT, value BLOB, expires_ns INT, revision INT, record_revision INT, is_expiring INT
    );
"""


class Step(NamedTuple):
    """The write that reverts one row. A `value` of None deletes it.

    Its conditions are the revisions of the row and of its expiry record. None means that there is none."""

    table: str
    key: str
    value: bytes | None
    expires_ns: int | None
    revision: int | None
    record_revision: int | None
    is_expiring: bool

    @property
    def size(self) -> int:
        """A lower bound on its bytes in a batch."""
        return len(self.table) + len(self.key) + len(self.value or b"")


@contextmanager
def open_spool() -> Iterator[RevertSpool]:
    """SQLite keeps a small spool in memory, and moves a larger one to a private, unlinked file."""
    with closing(sqlite3.connect("")) as database:
        try:
            database.executescript(_SCHEMA)
            yield RevertSpool(database)
        except sqlite3.OperationalError as error:
            remedy = "set TMPDIR to a directory with free disk space"
            raise StorageFailed(f"cannot spool the changes: {error}", remedy=remedy) from error


class RevertSpool:
    """Only the thread that opened it may use it."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database

    def add(self, change: RowChange) -> None:
        """Keep a change. Raise BadInput if it is invalid, or if its row has one already."""
        table = text("the table of a change", change.table)
        key = text("the key of a change", change.key)
        command.check_names(table, key, _FORMAT_LIMITS)
        if command.is_internal_table(table):
            raise BadInput(f"{table} is an internal table, which cannot be reverted; nothing was written")
        fields = (
            _version(change.before),
            _version(change.after),
            count("before_expires_ns", change.before_expires_ns),
            count("after_expires_ns", change.after_expires_ns),
            change.cluster_id,
            change.writes,
            change.index,
            change.time_ns,
            change.before_postponed_ns,
        )
        try:
            self._database.execute(
                "INSERT INTO changes VALUES (?, ?, ?)", (table, key, command.pack_value(fields))
            )
        except sqlite3.IntegrityError:
            raise BadInput(
                f"the changes contain {table}/{key} more than once; nothing was written",
                remedy="select one change for each row, as a diff has",
                detail={"table": table, "key": key},
            ) from None

    def add_steps(self, steps: Iterable[Step]) -> None:
        self._database.executemany("INSERT INTO steps VALUES (?, ?, ?, ?, ?, ?, ?)", steps)

    def add_conflict(self, change: RowChange) -> None:
        self._database.execute("INSERT INTO conflicts VALUES (?, ?)", (change.table, change.key))

    def changes(self) -> Iterator[tuple[RowChange, int]]:
        """Yield each change with its size in bytes, in key order."""
        for table, key, packed in self._database.execute("SELECT * FROM changes ORDER BY name, key"):
            yield _change(table, key, packed), len(packed)

    def change(self, table: str, key: str) -> tuple[RowChange, int]:
        """Return the change of one row, with its size in bytes."""
        query = "SELECT packed FROM changes WHERE name = ? AND key = ?"
        [packed] = self._database.execute(query, (table, key)).fetchone()
        return _change(table, key, packed), len(packed)

    def steps(self) -> Iterator[Step]:
        return map(Step._make, self._database.execute("SELECT * FROM steps ORDER BY rowid"))

    def conflicts(self) -> Iterator[RowChange]:
        for table, key in self._database.execute("SELECT * FROM conflicts ORDER BY name, key"):
            change, _ = self.change(table, key)
            yield change


def _version(row: object) -> tuple[bytes, int, int] | None:
    if row is None:
        return None
    if not isinstance(row, Row):
        raise BadInput(f"before and after must each be a Row or None, not {reprlib.repr(row)}")
    return command.pack_value(row.value), row.revision, row.time_ns


def _change(table: str, key: str, packed: bytes) -> RowChange:
    before, after, *rest = command.unpack_value(packed)
    return RowChange(table, key, row_of(table, key, before), row_of(table, key, after), *rest)
