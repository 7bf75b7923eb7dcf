"""Presents one stored table to SQLite, as a virtual table whose primary key is the row's key.

SQLite calls the capitalized methods, through apsw:

1. While planning, it offers *constraints*, such as `key > ?`, to `VirtualTable.BestIndexObject`. That records
   a *plan*, the constraints that the table will use, and estimates its cost.
2. It opens a `Cursor`, and passes the chosen plan with the values of its constraints to `Filter`.
3. It reads the rows with `Eof`, `Column` and `Next`. A value is decoded when one of its cells is read.

A comparison of the key by = < <= > >= IN becomes a lookup or a range, and ORDER BY key needs no sort. Any
other equality uses an index of `find` if one is selective (lookup.py). Otherwise it uses a JoinIndex if it is
repeated, and a Prefilter in a scan. SQLite checks every row again, so extra rows do no harm.

An *address* is a row's table and key in one string. A *fold* is a name in lower case. The exceptions Restart,
NotUnique, KeyNotText and SameName make statement.py run the statement again with corrected assumptions.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, NamedTuple

from neumann.format.command import row_key, split_row_key, table_end
from neumann.format.table import NO_ROWS, Columns
from neumann.format.times import time_text
from neumann.storage.query import syntax
from neumann.storage.query.affinity import Affinity, Restart
from neumann.storage.query.as_numbers import KeyLengths
from neumann.storage.query.columns import (
    FIXED,
    Interrupt,
    SqlValue,
    cell,
    fields_of,
    first_row,
    fold,
    fold_of,
    hidden_fields,
    lacking_fields,
)
from neumann.storage.query.join_index import JoinIndex
from neumann.storage.query.lookup import IndexCopy, Lookups
from neumann.storage.query.prefilter import Prefilter
from neumann.storage.query.spelling import SameName, columns_of, names_in, words_of
from neumann.storage.store.stored_types import ABSENT, NULL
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

_LOOKAHEAD = 8
"""Before a restart, types are guessed from so many rows for each row that the run has read. So all restarts
together cost little more than one run, and a short statement stays short."""

_RENAMED = frozenset(map(fold_of, ("", *FIXED)))
"""Each of these columns can show two fields, such as `key` and `_key`, so an index on one is not enough."""


class NotUnique(Exception):
    """The plan relied on an index that selects at most one row of this table, and has to be given up."""

    def __init__(self, table: str) -> None:
        self.table = table


class InMode(Enum):
    """How a table takes the values of IN. A statement starts with the first mode, and may fall back."""

    AS_SET = auto()
    """All in one call. apsw 3.54 and 3.55 fail if there are none."""
    ONE_BY_ONE = auto()
    """One call for each key, so an empty IN still reads no row. SQLite then compares without the affinity of
    the subquery, which is only correct for text. Any other value raises KeyNotText."""
    NEVER = auto()
    """SQLite evaluates IN during a scan."""


class KeyNotText(Exception):
    """IN has passed a value that is not text, which `InMode.ONE_BY_ONE` cannot compare correctly."""


class _Constraint(NamedTuple):
    """A comparison of a column with a value that SQLite supplies when the plan runs."""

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
    """A table for one run of a statement, with the fields that the statement may name.

    `affinities` has the type of each of the `fields` (affinity.py). The table takes constraints with the
    given `operators`. `scratch` returns the database for join indexes, and is None if none may be built.

    Indexes must not change the order of a result, so plans ignore them, with one exception. If a table has
    one matching row, a join with one other table has the same order whichever comes first. So with
    `may_be_unique`, an indexed equality is planned like a key. If it is not unique, NotUnique ends the run.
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
        indexes: Sequence[IndexCopy],
        may_be_unique: bool,
        in_mode: InMode,
    ) -> None:
        self.view = view
        self.name = name
        self.plans: list[tuple[_Constraint, ...]] = []
        """The constraints of each plan offered to SQLite, which passes the chosen number to `Filter`."""
        self.watched: set[str] = set()
        self.hidden: set[str] = set()
        self.used: dict[str, Affinity] = {}
        self.defaulted: frozenset[str] = frozenset()
        self.lacking: set[str] = set()
        self.key_lengths: KeyLengths | None = None
        """Only if the statement relies on the keys being in the order of numbers."""
        self.unique_plans: set[int] = set()
        """The numbers of the plans that assume that an index selects at most one row."""
        self.was_unique = False
        """Whether such a plan has run, and its assumption held."""
        self.rows_read = 0
        self._has_used_index = False
        self._declared_integers: list[bool] = []
        """For each field, whether its column was declared INTEGER. A change restarts the statement."""
        self.check = check
        self._operators = operators
        self._scratch = scratch
        self._indexes: dict[tuple[_Constraint, ...], JoinIndex] = {}
        self._constants: dict[tuple[_Constraint, ...], set[int]] = {}
        self.fields = fields
        self.affinities = affinities
        self.folds = [fold_of(field) for field in fields]
        """The case-folded name of each field, because SQL ignores the case of column names."""
        count = Counter(self.folds)
        self.is_alone = [count[one] == 1 for one in self.folds]
        """For each field, whether its folded name is unique. It is not if both `id` and `ID` exist."""
        spelled: dict[str, list[str]] = {}
        for word in dict.fromkeys(names_in(sql)):
            spelled.setdefault(fold(word), []).append(word)
        self.spellings = [spelled.get(one, []) if count[one] == 1 else [] for one in self.folds]
        """How the statement spells each field that SQL can't take for another one."""
        self.may_skip = all(len(words) < 2 for words in self.spellings)
        """Whether a Prefilter may skip rows. Otherwise any row may raise SameName, which changes columns."""
        words = Counter(word for word, _ in words_of(sql))
        # Earlier versions offer `a = 'x' COLLATE NOCASE OR a = 'y'` as an IN without that collation.
        loses_collation = words["collate"] and words["or"] and sqlite_version < 3_053_002
        self._in_mode = InMode.NEVER if loses_collation else in_mode
        self._takes_lists = words["select"] == 1 and in_mode is InMode.AS_SET
        """Python copies the values of IN for each scan: too costly in a subquery, or for the rows of one."""
        self.mixes_affinities = syntax.mixes_affinities(words)
        indexable = {
            field: affinity
            for field, affinity, spellings in zip(fields, affinities, self.spellings, strict=True)
            if self.may_skip and spellings in ([], [field]) and fold_of(field) not in _RENAMED
        }
        self._lookups = Lookups(view, check, indexes, indexable, self.mixes_affinities) if indexes else None
        self._may_be_unique = (
            may_be_unique and bool(indexes) and syntax.joins_two_tables([word for word, _ in words_of(sql)])
        )

    def declare(self) -> str:
        """Choose the types of the columns, and return the statement that would create this table."""
        if not all(affinity.is_untyped for affinity in self.affinities):
            for packed in first_row(self.view, self.name):
                self.learn_types(fields_of(packed))
        if any(affinity.needs_guess for affinity in self.affinities):
            self._guess_types(first_row(self.view, self.name, reverse=True))
        self._declared_integers = [affinity.declares_integer for affinity in self.affinities]

        columns = ["key TEXT PRIMARY KEY NOT NULL", "revision INTEGER NOT NULL", "time TEXT NOT NULL"]
        for column, affinity in zip(columns_of(self.fields), self.affinities, strict=True):
            quoted = '"' + column.replace('"', '""') + '"'
            columns.append(f"{quoted} INTEGER" if affinity.declares_integer else quoted)
        return f"CREATE TABLE rows({', '.join(columns)}) WITHOUT ROWID"

    def learn_types(self, row: Mapping[str, Any]) -> None:
        """Learn from this row the types of the fields that have had no value yet."""
        for field, affinity in zip(self.fields, self.affinities, strict=True):
            if not affinity.is_known:
                affinity.learn(row.get(field))

    def is_as_declared(self) -> bool:
        return self._declared_integers == [affinity.declares_integer for affinity in self.affinities]

    def look_ahead(self, address: str, reverse: bool) -> None:
        """Guess the types of the fields without a value from the rows that follow this one."""
        low, high = (row_key(self.name, ""), address) if reverse else (address, table_end(self.name))
        runs = self.view.runs(low, high, reverse=reverse, blocks_per_read=1)
        values = chain.from_iterable(rows.values for rows in runs)
        self._guess_types(islice(values, _LOOKAHEAD * self.rows_read))

    def _guess_types(self, values: Iterable[bytes | None]) -> None:
        pairs = zip(self.fields, self.affinities, strict=True)
        unknown = {field: affinity for field, affinity in pairs if affinity.needs_guess}
        for packed in values if unknown else ():
            self.check()
            row = fields_of(packed)
            for field in unknown.keys() & row.keys():
                if row[field] is not None:
                    unknown.pop(field).guess(row[field])
            if not unknown:
                break

    def _constrained_fields(self) -> set[int]:
        """Return the numbers of the fields that SQLite has offered in an equality."""
        return {
            one.column - _FIRST_FIELD for plan in self.plans for one in plan if one.column >= _FIRST_FIELD
        }

    def compares_mixed_types(self) -> bool:
        """Return whether a field in an equality is known to hold several types."""
        types = (
            self.affinities[number].stored_types - {ABSENT, NULL} for number in self._constrained_fields()
        )
        return any(len(some) > 1 for some in types)

    def watch_fields(self, read: Collection[str], defaults: Collection[str]) -> None:
        """Take note of the columns that the prepared statement reads, and of the fields with a default."""
        folds = {*map(fold, read), *(self.folds[number] for number in self._constrained_fields())}
        columns = zip(columns_of(self.fields), self.fields, self.affinities, strict=True)
        self.used = {field: affinity for column, field, affinity in columns if fold(column) in folds}
        used = {*map(fold_of, self.used)}
        self.defaulted = frozenset(field for field in defaults if fold_of(field) in used)

    def BestIndexObject(self, info: apsw.IndexInfo) -> bool:
        """Record a plan that takes the usable equalities and constraints on the key, and report its cost."""
        offered: dict[int, _Constraint] = {}
        lists: dict[int, _Constraint] = {}
        for number in range(min(info.nConstraint, _CONSTRAINTS_MAX)):
            if operator := self._operators.get(info.get_aConstraint_op(number)):
                operator = "in" if info.get_aConstraintUsage_in(number) else operator
                if operator == "in" and self._in_mode is InMode.NEVER:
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
        elif self._may_be_unique and not joins and any(map(self._has_index, taken.values())):
            rows = read = 2  # A key is still better.
            self.unique_plans.add(len(self.plans))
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
            if one.operator == "in" and self._in_mode is InMode.AS_SET:
                info.set_aConstraintUsage_in(number, True)
        self.plans.append(tuple(taken.values()))
        if info.nOrderBy and info.get_aOrderBy_iColumn(0) == _KEY:
            info.orderByConsumed = True  # keys are unique, so further columns in ORDER BY change nothing
            info.idxNum = int(info.get_aOrderBy_desc(0))
        return True

    def _has_index(self, constraint: _Constraint) -> bool:
        if self._lookups is None or constraint.column < _FIRST_FIELD or constraint.collation != "BINARY":
            return False
        return self._lookups.has_index(self.fields[constraint.column - _FIRST_FIELD])

    def look_up(self, plan: int, arguments: Sequence[SqlValue | set[SqlValue]]) -> set[str] | None:
        """Return the addresses of the candidates from an index of `find`, or None if the plan has to scan."""
        if self._lookups is None:
            return None
        operands = {
            self.fields[one.column - _FIRST_FIELD]: argument if isinstance(argument, set) else {argument}
            for one, argument in zip(self.plans[plan], arguments, strict=True)
            if one.column >= _FIRST_FIELD and one.collation == "BINARY" and argument is not None
        }
        addresses = self._lookups.find(operands)

        if plan in self.unique_plans:
            if addresses is None or len(addresses) > 1:
                raise NotUnique(self.name)
            self.was_unique = True
        if addresses is not None and self.defaulted:
            self._watch_skipped_rows()
        return addresses

    def _watch_skipped_rows(self) -> None:
        """Look for lacking fields in the rows that an index has skipped.

        The index knows whether a row lacks its own fields. For other fields, try the table's first row.
        """
        absent = {field for field, affinity in self.used.items() if ABSENT in affinity.indexed_types}
        self.lacking |= absent & self.defaulted
        if not self._has_used_index:
            self._has_used_index = True
            self.watch(first_row(self.view, self.name))

    def index(self, constraints: tuple[_Constraint, ...]) -> JoinIndex | None:
        """Return the JoinIndex for these equalities, or None if there can be none.

        The table keeps it, because each run of a subquery opens a new cursor.
        """
        if constraints and self._scratch and constraints not in self._indexes:
            columns = [one.column for one in constraints]

            def cells(rows: Columns) -> Iterator[list[SqlValue]]:
                self.check()
                self._watch_defaults(rows.values)
                return Cursor(self).cells(rows, columns)

            runs = self.view.runs(row_key(self.name, ""), table_end(self.name), blocks_per_read=1)
            name = f"t{id(self)}_{len(self._indexes)}"
            collations = [one.collation for one in constraints]
            self._indexes[constraints] = JoinIndex(self._scratch, name, collations, runs, cells)
        return self._indexes.get(constraints)

    def drop_indexes(self) -> None:
        """Drop the join indexes when the statement has ended, because they refer back to this table."""
        self._indexes.clear()

    def watch(self, values: Sequence[bytes | None]) -> None:
        """Look for fields in these values that a watched column hides, and for lacking ones."""
        if self.watched:
            self.hidden |= hidden_fields(values, self.watched)
            self.watched -= self.hidden
        self._watch_defaults(values)

    def _watch_defaults(self, values: Sequence[bytes | None]) -> None:
        if self.defaulted:
            self.lacking |= lacking_fields(values, self.defaulted)
            self.defaulted -= self.lacking

    def Open(self) -> Cursor:
        return Cursor(self)

    def Disconnect(self) -> None:
        """Do nothing, as there is nothing to release."""

    Destroy = Disconnect


class Cursor:
    """Iterates over the rows that a plan selects, which the store delivers in batches."""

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
        """Start reading the rows of a plan, with one argument for each of its constraints.

        The argument of "in" is a set or a single key, as `InMode` describes.
        """
        name, view = self._table.name, self._table.view
        self._reverse, self._runs, self._positions, self._prefilters = bool(reverse), iter(()), iter(()), []
        low, high = row_key(name, ""), table_end(name)
        points: set[str] | None = None
        equal: dict[_Constraint, Any] = {}
        searched: list[tuple[set[SqlValue], str]] = []
        for constraint, argument in zip(self._table.plans[int(plan)], arguments, strict=True):
            operator = constraint.operator
            if operator == "in" and not isinstance(argument, set | str | None):
                raise KeyNotText

            # `= NULL` matches no row. Other equalities can use a join index.
            if argument is None and operator == "eq":
                points = set()
            elif constraint.is_equality and (constraint.column != _KEY or argument not in _INFINITIES):
                equal[constraint] = argument

            # A prefilter can search for the values that a field must have.
            values = argument if isinstance(argument, set) else {argument}
            if constraint.column >= _FIRST_FIELD and self._table.may_skip:
                searched.append((values, constraint.collation))

            # A constraint on the key selects single rows, or narrows the range [low, high).
            if not constraint.is_on_key:
                continue
            texts = {value for value in values if isinstance(value, str)}
            if len(texts) < len(values - {None}):
                continue  # only SQLite knows how text compares with another type
            addresses = {row_key(name, text) for text in texts}  # none for NULL, which equals nothing
            # An address with "\0" appended is the next possible one.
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
            self._search(self._table.look_up(int(plan), arguments), equal, searched, low, high)
        self.Next()

    def _search(
        self,
        candidates: set[str] | None,
        equal: Mapping[_Constraint, Any],
        searched: Sequence[tuple[set[SqlValue], str]],
        low: str,
        high: str,
    ) -> None:
        """Read [low, high): only the candidates if they are known, else by a JoinIndex, else by a scan."""
        name, view = self._table.name, self._table.view
        index = self._table.index(tuple(equal)) if candidates is None else None
        if index and index.grow():
            self._runs = index.find(view, list(equal.values()), low, high, self._reverse)
            return

        # Candidates pass the prefilters too, so that the statement meets no type that a scan would skip.
        self._prefilters = [one for search in searched if (one := Prefilter.of(*search))]
        if candidates is not None:
            addresses = [address for address in candidates if low <= address < high]
            self._runs = _lookups(view, sorted(addresses, reverse=self._reverse))
            return

        blocks_per_read = 4 if (low, high) == (row_key(name, ""), table_end(name)) else 1
        runs = view.runs(low, high, reverse=self._reverse, blocks_per_read=blocks_per_read)
        self._runs = index.counted(runs) if index else runs

    def Next(self) -> None:
        """Advance to the next row that passes the prefilters, and load further batches as needed."""
        self._fields = self._by_fold = None
        self._position = next(self._positions, -1)
        while self._position < 0 and (rows := next(self._runs, None)) is not None:
            self._rows = rows
            self._table.watch(rows.values)
            if self._table.key_lengths is not None:
                self._table.key_lengths.add(rows.keys)

            positions: Sequence[int] = range(len(rows.keys))
            for prefilter in self._prefilters:
                self._table.check()  # SQLite does not see skipped rows, so its progress handler does not run
                positions = prefilter.keep(rows.values, positions)
            self._table.rows_read += len(positions)
            self._positions = reversed(positions) if self._reverse else iter(positions)
            self._position = next(self._positions, -1)

    def Eof(self) -> bool:
        return self._position < 0

    def Column(self, number: int) -> SqlValue:
        if number >= _FIRST_FIELD:
            value = self._field(number - _FIRST_FIELD)
            affinity = self._table.affinities[number - _FIRST_FIELD]
            if type(value) not in affinity.classes:  # HOT PATH: most cells need no call
                self._learn(affinity, value)
            return cell(value)
        if number == _KEY:
            return split_row_key(self._rows.keys[self._position])[1]
        if number == _REVISION:
            return self._rows.revisions[self._position]
        return time_text(self._rows.times[self._position])

    def _learn(self, affinity: Affinity, value: Any) -> None:
        """Take note of a field's first value of some class. Restart if it contradicts the declaration."""
        was_known = affinity.is_known
        was_untyped = affinity.is_untyped
        if affinity.learn(value):
            self._table.learn_types(self._fields or {})
        if was_untyped or self._table.is_as_declared():
            return

        # Guess the other unknown types now, so that each does not cost a restart of its own.
        if not was_known:
            self._table.look_ahead(self._rows.keys[self._position], self._reverse)
        raise Restart

    def cells(self, rows: Columns, columns: Sequence[int]) -> Iterator[list[SqlValue]]:
        """Yield the cells in these columns for each row of a batch."""
        self._rows = rows
        for position in range(len(rows.keys)):
            self._position, self._fields, self._by_fold = position, None, None
            yield [self.Column(column) for column in columns]

    def _field(self, number: int) -> Any:
        """Return the value of a field in the current row, or None if the row lacks it.

        The statement's spelling is tried first, then the declared one, and then any other case.
        """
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
    """Estimate the share of rows that pass the filters which are left to SQLite.

    SQLite makes no such estimate for a virtual table, and would have no reason to start a join with the
    filtered one.
    """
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
