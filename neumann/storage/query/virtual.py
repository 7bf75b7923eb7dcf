"""One table for SQLite: a virtual table without rowids, with the key as its primary key.

A comparison of the key by = < <= > >= IN becomes a lookup or a range, and ORDER BY key needs no sort. Any
other equality uses a JoinIndex if it is repeated, and a Prefilter in a scan. A value is decoded when SQLite
reads one of its cells. The capitalized methods are those of SQLite's virtual table interface, in the order in
which apsw calls them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from neumann.format.command import row_key, split_row_key, table_end
from neumann.format.table import NO_ROWS, Columns
from neumann.format.times import time_text
from neumann.storage.query.affinity import Affinity, Redeclare
from neumann.storage.query.columns import (
    FIXED,
    Interrupt,
    SqlValue,
    cell,
    fields_of,
    fold,
    fold_of,
    hidden_fields,
)
from neumann.storage.query.join_index import JoinIndex
from neumann.storage.query.prefilter import Prefilter
from neumann.storage.query.spelling import SameName, columns_of, names_in, words_of
from neumann.storage.store.view import View

if TYPE_CHECKING:
    import apsw

_KEY, _REVISION, _FIRST_FIELD = 0, 1, len(FIXED)
EQUALITIES: Mapping[int, str] = {2: "eq", 72: "is"}
COMPARISONS: Mapping[int, str] = {**EQUALITIES, 4: "gt", 8: "le", 16: "lt", 32: "ge"}
"""SQLITE_INDEX_CONSTRAINT_EQ, IS, GT, LE, LT and GE."""

_CONSTRAINTS_MAX = 32
"""SQLite presents IN as = after this many constraints, which has the faults that syntax.shield describes."""

_INFINITIES = (math.inf, -math.inf)
"""The only numbers whose text, Inf, does not convert back: an index would miss that key."""

_ROWS_GUESSED = 1_000_000
"""A fixed guess: only the proportions of the costs matter."""

_SELECTIVITY = {
    **dict.fromkeys(COMPARISONS, 0.6),
    **dict.fromkeys(EQUALITIES, 0.25),  # IN is one of them
    **dict.fromkeys((65, 66, 71), 0.4),  # LIKE, GLOB and IS NULL
    **dict.fromkeys((68, 69, 70), 0.8),  # !=, IS NOT and IS NOT NULL
}
"""The share of rows that is guessed to pass a filter, by SQLite's code for its operator."""


class _Constraint(NamedTuple):
    column: int
    operator: str
    collation: str

    @property
    def is_on_key(self) -> bool:
        """Whether the store's order of keys can serve it."""
        return self.column == _KEY and self.collation == "BINARY"

    @property
    def is_equality(self) -> bool:
        """Whether a JoinIndex can serve it."""
        return self.operator in ("eq", "is")


class VirtualTable:
    """A table for one statement, with the fields that the statement may name.

    It takes constraints with these `operators`. `scratch` returns the database for indexes, if any.
    `watched` are the fixed columns that the statement uses. One moves to `hidden` when a row has a field of
    its name. `affinities` has one item for each field.
    """

    def __init__(
        self,
        view: View,
        name: str,
        fields: Sequence[str],
        affinities: Sequence[Affinity],
        sql: str,
        check: Interrupt,
        operators: Mapping[int, str],
        scratch: Callable[[], apsw.Connection] | None,
        sqlite_version: int,
    ) -> None:
        self.view = view
        self.name = name
        self.plans: list[tuple[_Constraint, ...]] = []
        self.watched: set[str] = set()
        self.hidden: set[str] = set()
        self.check = check
        self._operators = operators
        self._scratch = scratch
        self._indexes: dict[tuple[_Constraint, ...], JoinIndex] = {}
        self._constants: dict[tuple[_Constraint, ...], set[int]] = {}
        self.fields = fields
        self.affinities = affinities
        self.folds = [fold_of(field) for field in fields]
        count = Counter(self.folds)
        self.is_alone = [count[one] == 1 for one in self.folds]
        spelled: dict[str, list[str]] = {}
        for word in dict.fromkeys(names_in(sql)):
            spelled.setdefault(fold(word), []).append(word)
        self.spellings = [spelled.get(one, []) if count[one] == 1 else [] for one in self.folds]
        """How the statement spells each field that SQL can't take for another one."""
        self.may_skip = all(len(words) < 2 for words in self.spellings)
        """Whether a Prefilter may skip rows. Otherwise any row may raise SameName, which changes columns."""
        words = Counter(word for word, _ in words_of(sql) if word in ("select", "collate", "or"))
        self._takes_in = not (words["collate"] and words["or"]) or sqlite_version >= 3_053_002
        """Earlier versions offer `a = 'x' COLLATE NOCASE OR a = 'y'` as an IN without that collation."""
        self._takes_lists = words["select"] == 1
        """Python copies the values of IN for each scan: too costly in a subquery, or for the rows of one."""

    @property
    def declaration(self) -> str:
        """The statement that would create this table."""
        columns = ["key TEXT PRIMARY KEY NOT NULL", "revision INTEGER NOT NULL", "time TEXT NOT NULL"]
        for column, affinity in zip(columns_of(self.fields), self.affinities, strict=True):
            quoted = '"' + column.replace('"', '""') + '"'
            columns.append(f"{quoted} INTEGER" if affinity.is_integer else quoted)
        return f"CREATE TABLE rows({', '.join(columns)}) WITHOUT ROWID"

    def learn_types(self, row: Mapping[str, Any]) -> None:
        """Take note of the fields of a row that have had no value yet."""
        for field, affinity in zip(self.fields, self.affinities, strict=True):
            if not affinity.is_integer:
                affinity.learn(row.get(field))

    def BestIndexObject(self, info: apsw.IndexInfo) -> bool:
        """Take constraints on the key, and equalities. SQLite checks every row again, so extra rows do no
        harm.

        A constraint that is usable in every join order compares with a constant, and says little about the
        number of rows. That is known only after one preparation of the statement. It saves no reading unless
        it is on the key: if it seemed to, SQLite would scan the table once for each side of an OR.
        """
        offered: dict[int, _Constraint] = {}
        lists: dict[int, _Constraint] = {}
        for number in range(min(info.nConstraint, _CONSTRAINTS_MAX)):
            if operator := self._operators.get(info.get_aConstraint_op(number)):
                operator = "in" if info.get_aConstraintUsage_in(number) else operator
                if operator == "in" and not self._takes_in:
                    continue
                collation = info.get_aConstraint_collation(number).upper()
                one = _Constraint(info.get_aConstraint_iColumn(number), operator, collation)
                if one.is_on_key or one.is_equality:
                    offered[number] = one
                elif operator == "in" and one.column >= _FIRST_FIELD and info.get_aConstraint_usable(number):
                    lists[number] = one
        taken = {number: one for number, one in offered.items() if info.get_aConstraint_usable(number)}
        constants = self._constants.setdefault(tuple(offered.values()), set(taken))
        constants.intersection_update(taken)
        joins = sum(one.is_equality and number not in constants for number, one in taken.items())
        on_key = [one.operator for one in taken.values() if one.is_on_key]
        if {"eq", "is", "in"} & {*on_key}:
            rows = read = 1
        elif joins:
            rows = read = 4 + 96 // joins
        else:
            rows, read = (_ROWS_GUESSED >> 2 * min(len(some), 2) for some in (taken, on_key))
            # No filter may seem better than a range of keys, which also saves reading.
            rows = max(round(rows * _selectivity(info, taken)), _ROWS_GUESSED >> 4)
        info.idxStr, info.estimatedRows, info.estimatedCost = str(len(self.plans)), rows, 10.0 * read
        if self._takes_lists and not {"eq", "is", "in"} & {one.operator for one in taken.values()}:
            taken |= lists  # only for a scan: beside an equality, this may be a lookup for each row of a join
        for position, (number, one) in enumerate(taken.items(), 1):
            info.set_aConstraintUsage_argvIndex(number, position)
            if one.operator == "in":
                info.set_aConstraintUsage_in(number, True)
        self.plans.append(tuple(taken.values()))
        if info.nOrderBy and info.get_aOrderBy_iColumn(0) == _KEY:
            info.orderByConsumed = True  # keys are unique, so further columns in ORDER BY change nothing
            info.idxNum = int(info.get_aOrderBy_desc(0))
        return True

    def index(self, constraints: tuple[_Constraint, ...]) -> JoinIndex | None:
        """The index for these equalities. It outlives cursors, because each run of a subquery opens one."""
        if constraints and self._scratch and constraints not in self._indexes:
            columns = [one.column for one in constraints]

            def cells(rows: Columns) -> Iterator[list[SqlValue]]:
                self.check()
                return Cursor(self).cells(rows, columns)

            runs = self.view.runs(row_key(self.name, ""), table_end(self.name), blocks_per_read=1)
            name = f"t{id(self)}_{len(self._indexes)}"
            collations = [one.collation for one in constraints]
            self._indexes[constraints] = JoinIndex(self._scratch, name, collations, runs, cells)
        return self._indexes.get(constraints)

    def drop_indexes(self) -> None:
        """Call when the statement has ended. The indexes refer back to this table."""
        self._indexes.clear()

    def watch(self, values: Sequence[bytes | None]) -> None:
        """Look for fields in these values that a watched column hides."""
        if self.watched:
            self.hidden |= hidden_fields(values, self.watched)
            self.watched -= self.hidden

    def Open(self) -> Cursor:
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
        self._positions: Iterator[int] = iter(())
        self._position = -1
        self._prefilters: list[Prefilter] = []
        self._fields: dict[str, Any] | None = None
        self._by_fold: dict[str, Any] | None = None

    def Filter(self, reverse: int, plan: str, arguments: Sequence[SqlValue | set[SqlValue]]) -> None:
        """Begin to read the rows that match the constraints of BestIndexObject. The argument of "in" is a
        set."""
        name, view = self._table.name, self._table.view
        self._reverse, self._runs, self._positions, self._prefilters = bool(reverse), iter(()), iter(()), []
        low, high = row_key(name, ""), table_end(name)
        points: set[str] | None = None
        equal: dict[_Constraint, Any] = {}
        searched: list[tuple[set[SqlValue], str]] = []
        for constraint, argument in zip(self._table.plans[int(plan)], arguments, strict=True):
            operator = constraint.operator
            if argument is None and operator == "eq":
                points = set()
            elif constraint.is_equality and (constraint.column != _KEY or argument not in _INFINITIES):
                equal[constraint] = argument
            values = argument if isinstance(argument, set) else {argument}
            if constraint.column >= _FIRST_FIELD and self._table.may_skip:
                searched.append((values, constraint.collation))
            if not constraint.is_on_key:
                continue
            texts = {value for value in values if isinstance(value, str)}
            if len(texts) < len(values - {None}):
                continue  # only SQLite knows how text compares with another type
            addresses = {row_key(name, text) for text in texts}  # none for NULL, which equals nothing
            match operator:
                case "eq" | "is" | "in":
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
            index = self._table.index(tuple(equal))
            if index and index.grow():
                self._runs = index.find(view, list(equal.values()), low, high, self._reverse)
            else:
                self._prefilters = [one for search in searched if (one := Prefilter.of(*search))]
                blocks_per_read = 4 if (low, high) == (row_key(name, ""), table_end(name)) else 1
                runs = view.runs(low, high, reverse=self._reverse, blocks_per_read=blocks_per_read)
                self._runs = index.counted(runs) if index else runs
        self.Next()

    def Next(self) -> None:
        self._fields = self._by_fold = None
        self._position = next(self._positions, -1)
        while self._position < 0 and (rows := next(self._runs, None)) is not None:
            self._rows = rows
            self._table.watch(rows.values)
            positions: Sequence[int] = range(len(rows.keys))
            for prefilter in self._prefilters:
                self._table.check()  # SQLite does not see skipped rows, so its progress handler does not run
                positions = prefilter.keep(rows.values, positions)
            self._positions = reversed(positions) if self._reverse else iter(positions)
            self._position = next(self._positions, -1)

    def Eof(self) -> bool:
        return self._position < 0

    def Column(self, number: int) -> SqlValue:
        if number >= _FIRST_FIELD:
            value = self._field(number - _FIRST_FIELD)
            affinity = self._table.affinities[number - _FIRST_FIELD]
            is_as_declared = affinity.is_untyped or (affinity.is_integer and type(value) is int)
            if not is_as_declared and affinity.learn(value):  # HOT PATH: most cells need no call
                self._table.learn_types(self._fields or {})
                raise Redeclare
            return cell(value)
        if number == _KEY:
            return split_row_key(self._rows.keys[self._position])[1]
        if number == _REVISION:
            return self._rows.revisions[self._position]
        return time_text(self._rows.times[self._position])

    def cells(self, rows: Columns, columns: Sequence[int]) -> Iterator[list[SqlValue]]:
        """These cells of each of the rows."""
        self._rows = rows
        for position in range(len(rows.keys)):
            self._position, self._fields, self._by_fold = position, None, None
            yield [self.Column(column) for column in columns]

    def _field(self, number: int) -> Any:
        """The field as the statement spells it, else as it is known, else one that differs in case."""
        if self._fields is None:
            self._fields = fields_of(self._rows.values[self._position])
        words = self._table.spellings[number]
        if len(words) == 1 and words[0] in self._fields:  # HOT PATH: the usual case
            return self._fields[words[0]]
        spelling = self._table.fields[number]
        if len(words) > 1:
            present = [word for word in words if word in self._fields]
            if len(present) > 1:
                raise SameName(())
            spelling = present[0] if present else spelling
        if spelling in self._fields:
            return self._fields[spelling]
        if not self._table.is_alone[number]:
            return None
        if self._by_fold is None:
            self._by_fold = {fold_of(field): value for field, value in self._fields.items()}
        return self._by_fold.get(self._table.folds[number])

    def Close(self) -> None:
        self._runs, self._rows = iter(()), NO_ROWS


def _selectivity(info: apsw.IndexInfo, taken: Container[int]) -> float:
    """The share of rows that pass the filters which are left to SQLite. It makes no such estimate for a
    virtual table, and would have no reason to start a join with the filtered one."""
    return math.prod(
        _SELECTIVITY.get(info.get_aConstraint_op(number), 1.0)
        for number in range(info.nConstraint)
        if number not in taken and info.get_aConstraint_usable(number)
    )


def _lookups(view: View, addresses: Sequence[str]) -> Iterator[Columns]:
    for address in addresses:
        version = view.get(address)
        if version is not None and version[0] is not None:
            value, revision, time_ns = version
            yield Columns((address,), (value,), (revision,), (time_ns,))
