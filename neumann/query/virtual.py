"""One table for SQLite: a virtual table without rowids, with the key as its primary key.

A comparison of the key by = < <= > >= IN becomes a lookup or a range, and ORDER BY key needs no sort. A value
is decoded when SQLite reads one of its cells. The methods are those of SQLite's virtual table interface, in
the order in which apsw calls them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from neumann.format.command import row_key, split_row_key, table_end
from neumann.format.table import NO_ROWS, Columns
from neumann.format.times import time_text
from neumann.query.columns import FIXED, SqlValue, cell, fields_of, fold, fold_of
from neumann.query.spelling import SameName, columns_of, names_in, without_comments
from neumann.store.view import View

if TYPE_CHECKING:
    import apsw

_KEY, _REVISION, _FIRST_FIELD = 0, 1, len(FIXED)
_OPERATORS: Mapping[int, str] = {2: "eq", 4: "gt", 8: "le", 16: "lt", 32: "ge"}
"""SQLITE_INDEX_CONSTRAINT_EQ, GT, LE, LT, GE."""

_CONSTRAINTS_MAX = 32
_ROW_IN = re.compile(r"\)\s*IN\b", re.IGNORECASE)
"""SQLite shows IN as = after this many constraints, and always in `(key, a) IN (...)`. It then asks for the
rows of each value separately. If such a result had a row too many, that row could match another value, and
the result would have it twice. So these constraints are not taken."""

_ROWS_GUESSED = 1_000_000
"""A fixed guess: only the proportions of the costs matter."""


class VirtualTable:
    """A table for one statement, with the fields that the statement may name."""

    def __init__(self, view: View, name: str, fields: Sequence[str], sql: str) -> None:
        self.view = view
        self.name = name
        self.fields = fields
        self.folds = [fold_of(field) for field in fields]
        count = Counter(self.folds)
        self.is_alone = [count[one] == 1 for one in self.folds]
        spelled: dict[str, list[str]] = {}
        for word in dict.fromkeys(names_in(sql)):
            spelled.setdefault(fold(word), []).append(word)
        self.spellings = [spelled.get(one, []) if count[one] == 1 else [] for one in self.folds]
        """How the statement spells each field that SQL can't take for another one."""
        self._may_be_row_in = _ROW_IN.search(without_comments(sql)) is not None

    @property
    def declaration(self) -> str:
        """The statement that would create this table."""
        columns = ["key TEXT PRIMARY KEY NOT NULL", "revision INTEGER NOT NULL", "time TEXT NOT NULL"]
        columns += ['"' + column.replace('"', '""') + '"' for column in columns_of(self.fields)]
        return f"CREATE TABLE rows({', '.join(columns)}) WITHOUT ROWID"

    def BestIndexObject(self, info: apsw.IndexInfo) -> bool:
        """Take the constraints on the key. SQLite checks every row again, so an unused one does no harm."""
        operators: list[str] = []
        for number in range(min(info.nConstraint, _CONSTRAINTS_MAX)):
            operator = _OPERATORS.get(info.get_aConstraint_op(number))
            if (
                operator is not None
                and info.get_aConstraint_iColumn(number) == _KEY
                and info.get_aConstraint_usable(number)
                and info.get_aConstraint_collation(number) == "BINARY"
            ):
                if info.get_aConstraintUsage_in(number):
                    operator = "in"
                    info.set_aConstraintUsage_in(number, True)
                elif operator == "eq" and self._may_be_row_in:
                    continue
                operators.append(operator)
                info.set_aConstraintUsage_argvIndex(number, len(operators))
        rows = 1 if {"eq", "in"} & {*operators} else _ROWS_GUESSED >> 2 * min(len(operators), 2)
        info.idxStr, info.estimatedRows, info.estimatedCost = " ".join(operators), rows, 10.0 * rows
        if info.nOrderBy and info.get_aOrderBy_iColumn(0) == _KEY:
            info.orderByConsumed = True  # keys are unique, so further columns in ORDER BY change nothing
            info.idxNum = int(info.get_aOrderBy_desc(0))
        return True

    def Open(self) -> Cursor:
        """A cursor for one reading of the table."""
        return Cursor(self)

    def Disconnect(self) -> None:
        """Nothing to release."""

    Destroy = Disconnect


class Cursor:
    """A position among the rows of a range."""

    def __init__(self, table: VirtualTable) -> None:
        self._table = table
        self._runs: Iterator[Columns] = iter(())
        self._rows = NO_ROWS
        self._reverse = False
        self._places: Iterator[int] = iter(())
        self._place = -1
        self._fields: dict[str, Any] | None = None
        self._by_fold: dict[str, Any] | None = None

    def Filter(self, reverse: int, operators: str, arguments: Sequence[SqlValue | set[SqlValue]]) -> None:
        """Begin to read the rows that match the constraints of BestIndexObject. The argument of "in" is a
        set."""
        name, view = self._table.name, self._table.view
        self._reverse, self._runs, self._places = bool(reverse), iter(()), iter(())
        low, high = row_key(name, ""), table_end(name)
        points: set[str] | None = None
        for operator, argument in zip(operators.split(), arguments, strict=True):
            values = argument if isinstance(argument, set) else {argument}
            texts = {value for value in values if isinstance(value, str)}
            if len(texts) < len(values - {None}):
                continue  # only SQLite knows how text compares with another type
            addresses = {row_key(name, text) for text in texts}  # none for NULL, which equals nothing
            match operator:
                case "eq" | "in":
                    points = addresses if points is None else points & addresses
                case _ if not addresses:
                    points = set()
                case "ge":
                    low = max(low, *addresses)
                case "gt":
                    low = max(low, *(address + "\0" for address in addresses))
                case "lt":
                    high = min(high, *addresses)
                case "le":
                    high = min(high, *(address + "\0" for address in addresses))
        if points is not None:
            self._runs = _lookups(view, sorted(points, reverse=self._reverse))
        elif low < high:
            blocks_per_read = 1 if operators else 4
            self._runs = view.runs(low, high, reverse=self._reverse, blocks_per_read=blocks_per_read)
        self.Next()

    def Next(self) -> None:
        """Move on by one row."""
        self._fields = self._by_fold = None
        self._place = next(self._places, -1)
        if self._place < 0:
            self._rows = next(self._runs, NO_ROWS)
            places = range(len(self._rows.keys))
            self._places = reversed(places) if self._reverse else iter(places)
            self._place = next(self._places, -1)

    def Eof(self) -> bool:
        """Whether there are no more rows."""
        return self._place < 0

    def Column(self, number: int) -> SqlValue:
        """A cell of the current row."""
        if number >= _FIRST_FIELD:
            return cell(self._field(number - _FIRST_FIELD))
        if number == _KEY:
            return split_row_key(self._rows.keys[self._place])[1]
        if number == _REVISION:
            return self._rows.revisions[self._place]
        return time_text(self._rows.times[self._place])

    def _field(self, number: int) -> Any:
        """The field as the statement spells it, else as it is known, else one that differs in case."""
        if self._fields is None:
            self._fields = fields_of(self._rows.values[self._place])
        spelling = self._table.fields[number]
        if self._table.spellings[number]:
            found = [word for word in self._table.spellings[number] if word in self._fields]
            if len(found) > 1:
                raise SameName(())
            spelling = found[0] if found else spelling
        if spelling in self._fields:
            return self._fields[spelling]
        if not self._table.is_alone[number]:
            return None
        if self._by_fold is None:
            self._by_fold = {fold_of(field): value for field, value in self._fields.items()}
        return self._by_fold.get(self._table.folds[number])

    def Close(self) -> None:
        """Release the rows."""
        self._runs, self._rows = iter(()), NO_ROWS


def _lookups(view: View, addresses: Sequence[str]) -> Iterator[Columns]:
    for address in addresses:
        version = view.get(address)
        if version is not None and version[0] is not None:
            value, revision, time_ns = version
            yield Columns((address,), (value,), (revision,), (time_ns,))
