"""The input of a revert, kept on disk, with what the check decided for each row."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain
from operator import lt
from typing import Any

import msgpack

from neumann.client.undo.packed_change import PackedChange
from neumann.client.undo.revert_batch import Step
from neumann.client.undo.revert_check import Current
from neumann.errors import BadInput, StorageFailed
from neumann.format.command import pack_value

_SCHEMA = """
    PRAGMA page_size = 16384;
    CREATE TABLE changes (packed BLOB);
    CREATE TABLE unsorted (name TEXT, key TEXT, entry INT, packed BLOB);
    CREATE TABLE conflicts (name TEXT, key TEXT, entry INT, packed BLOB);
    CREATE TABLE steps (packed BLOB);
"""

_PACK_ERRORS = (TypeError, ValueError, OverflowError)

# The constructor of a named tuple is a Python call, which costs more than unpacking its fields.
_change_of = partial(tuple.__new__, PackedChange)
_step_of = partial(tuple.__new__, Step)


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
        self._packer = msgpack.Packer()  # Creating one costs more than packing a change.
        self._last_row: tuple[object, ...] = ()
        self._is_sorted = True

    def add(self, changes: Sequence[PackedChange]) -> None:
        rows = [self._last_row, *[change[:2] for change in changes]]
        self._is_sorted &= all(map(lt, rows, rows[1:]))
        self._last_row = rows[-1]
        try:
            packed = self._packer.pack(changes)
        except _PACK_ERRORS:
            for change in changes:
                self._pack(change)  # Raise BadInput for the first invalid change.
            raise
        self._database.execute("INSERT INTO changes VALUES (?)", (packed,))

    def add_steps(self, steps: Sequence[Step]) -> None:
        self._database.execute("INSERT INTO steps VALUES (?)", (pack_value(steps),))

    def add_conflict(self, change: PackedChange) -> None:
        self._database.execute("INSERT INTO conflicts VALUES (?, ?, ?, ?)", self._columns(change))

    def changes(self) -> Iterator[PackedChange]:
        """Yield the changes in key order, and the newest of each row first. Call it only once."""
        groups = self._database.execute("SELECT packed FROM changes ORDER BY rowid")
        changes = map(_change_of, chain.from_iterable(_unpack(packed) for (packed,) in groups))
        if self._is_sorted:  # as a diff is
            return changes
        self._database.executemany("INSERT INTO unsorted VALUES (?, ?, ?, ?)", map(self._columns, changes))
        return self._select("SELECT packed FROM unsorted ORDER BY name, key, entry DESC")

    def conflicts(self) -> Iterator[PackedChange]:
        """Yield the conflicts in key order, and the oldest of each row first."""
        return self._select("SELECT packed FROM conflicts ORDER BY name, key, entry")

    def steps(self) -> Iterator[Step]:
        for (packed,) in self._database.execute("SELECT packed FROM steps ORDER BY rowid"):
            for change, current, value, keeps_expiry in _unpack(packed):
                yield _step_of((_change_of(change), current and Current._make(current), value, keeps_expiry))

    def _select(self, query: str) -> Iterator[PackedChange]:
        for (packed,) in self._database.execute(query):
            yield _change_of(_unpack(packed))

    def _columns(self, change: PackedChange) -> tuple[str, str, int, bytes]:
        return change.table, change.key, change.index, self._pack(change)

    def _pack(self, change: PackedChange) -> bytes:
        try:
            packed: bytes = self._packer.pack(change)
        except _PACK_ERRORS as error:
            raise BadInput(f"the change of {change.table}/{change.key} is invalid: {error}") from error
        return packed


def _unpack(packed: bytes) -> Any:
    return msgpack.unpackb(packed, use_list=False)
