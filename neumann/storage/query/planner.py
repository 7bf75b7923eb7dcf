"""Tells SQLite's query planner which constraints a virtual table can use, and at what cost.

A *constraint* is a term such as `key > ?`. SQLite may offer the constraints on a table several times, for
different join orders. A constraint is *usable* if its value is available in that order. Each answer is a
*plan*: the constraints that the table takes, with an estimated cost. virtual.py runs the plan that SQLite
chooses. SQLite checks every row again, so a plan may return extra rows.

The members of `apsw.IndexInfo` are described at https://sqlite.org/vtab.html#the_xbestindex_method.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Mapping
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from neumann.storage.query.columns import FIXED

if TYPE_CHECKING:
    import apsw

KEY_COLUMN, REVISION_COLUMN, FIRST_FIELD_COLUMN = 0, 1, len(FIXED)
"""Column numbers. The fields follow the fixed columns key, revision and time."""

EQUALITIES: Mapping[int, str] = {2: "eq", 72: "is"}
COMPARISONS: Mapping[int, str] = {**EQUALITIES, 4: "gt", 8: "le", 16: "lt", 32: "ge"}
"""SQLITE_INDEX_CONSTRAINT_EQ, IS, GT, LE, LT and GE."""

_MATCHING = frozenset({"eq", "is", "in"})
"""The operators that select given values, and not a range."""

_CONSTRAINTS_MAX = 32
"""SQLite presents IN as = after this many constraints, which has the faults that syntax.shield describes."""

_ROWS_GUESSED = 1_000_000
"""A fixed guess: only the proportions of the costs matter."""

_LISTED_KEYS_GUESSED = 10
"""SQLite does not tell the length of a list. If a list seemed as cheap as one key, a join would read it again
for each row, or would pair the keys of two lists."""

_SELECTIVITY = {
    **dict.fromkeys(COMPARISONS, 0.6),
    **dict.fromkeys(EQUALITIES, 0.25),  # IN is one of them
    **dict.fromkeys((65, 66, 71), 0.4),  # LIKE, GLOB and IS NULL
    **dict.fromkeys((68, 69, 70), 0.8),  # !=, IS NOT and IS NOT NULL
}
"""The share of rows that is guessed to pass a filter, by SQLite's code for its operator."""


class InMode(Enum):
    """How a table takes the values of IN. A statement starts with the first mode, and may fall back."""

    AS_SET = auto()
    """All in one call. apsw 3.55 crashes the process if there are none: see `Planner.forbid_sets`."""
    AS_SET_BESIDE_KEY = auto()
    """The same, but also beside an equality on the key, which needs a scan if its value is not text."""
    ONE_BY_ONE = auto()
    """One call for each key, so an empty IN still reads no row. SQLite then compares without the affinity of
    the subquery, which is only correct for text. Any other value raises KeyNotText."""
    NEVER = auto()
    """SQLite evaluates IN during a scan."""

    @property
    def takes_sets(self) -> bool:
        return self in (InMode.AS_SET, InMode.AS_SET_BESIDE_KEY)


class Constraint(NamedTuple):
    """A comparison of a column with a value that SQLite supplies when the plan runs."""

    column: int
    operator: str
    collation: str

    @property
    def is_on_key(self) -> bool:
        """Whether the store's order of keys can serve it."""
        return self.column == KEY_COLUMN and self.collation == "BINARY"

    @property
    def is_equality(self) -> bool:
        """Whether a JoinIndex can serve it."""
        return self.operator in ("eq", "is")


class Planner:
    """Builds the plans of one table, for one run of a statement.

    Args:
        words: How often each word occurs in the statement.
        operators: The operators that a plan may take, by SQLite's code.
        in_mode: How a plan takes the values of IN.
        unique_columns: The indexed columns on which an equality is assumed to select at most one row.
    """

    def __init__(
        self,
        words: Counter[str],
        operators: Mapping[int, str],
        in_mode: InMode,
        unique_columns: Container[int],
    ) -> None:
        self.plans: list[tuple[Constraint, ...]] = []
        """The constraints of each plan. SQLite passes the number of the chosen plan to `Cursor.Filter`."""
        self.unique_plans: set[int] = set()
        """The numbers of the plans that rely on `unique_columns`."""
        self.plans_without_list: set[int] = set()
        """The numbers of the plans that have given up a set of keys for an equality on the key."""
        self._operators = operators
        self._unique_columns = unique_columns
        self._always_usable: dict[tuple[Constraint, ...], set[int]] = {}
        self._in_mode = in_mode
        # Python copies the values of IN for each scan: too costly in a subquery, or for the rows of one.
        self._takes_lists = words["select"] == 1 and in_mode.takes_sets
        self._takes_sets_only_in_joins = False

    def limit_sets_to_joins(self) -> None:
        """Take a set in further plans only beside an equality, with which a JoinIndex can serve it.

        A subquery may run for each outer row and end at its first match, but a set is always copied in full.
        """
        self._takes_lists = False
        self._takes_sets_only_in_joins = True

    def forbid_sets(self) -> None:
        """Make no further plan that takes the values of IN as a set, because that set could be empty.

        apsw builds the set before it calls `Cursor.Filter`, so only the plan can prevent its crash.
        """
        self._takes_lists = False
        if self._in_mode.takes_sets:
            self._in_mode = InMode.ONE_BY_ONE

    def add_plan(self, info: apsw.IndexInfo) -> None:
        """Record a plan for the constraints in `info`, and write its number, cost and order back there."""
        offered, field_lists = self._read_constraints(info)
        taken = {number: offered[number] for number in offered if info.get_aConstraint_usable(number)}
        self._estimate(info, taken, joins=self._count_joins(offered, taken))

        # Take IN on a field only for a scan. With an equality, the plan may run for each row of a join.
        if self._takes_lists and _MATCHING.isdisjoint(constraint.operator for constraint in taken.values()):
            taken |= field_lists
        in_mode = self._in_mode_for(taken)
        taken = self._without_costly_ins(taken, in_mode)

        # Have SQLite pass the value of each taken constraint to `Cursor.Filter`.
        for position, (number, constraint) in enumerate(taken.items(), 1):
            info.set_aConstraintUsage_argvIndex(number, position)
            if constraint.operator == "in" and in_mode.takes_sets:
                info.set_aConstraintUsage_in(number, filter_all=True)
        info.idxStr = str(len(self.plans))
        self.plans.append(tuple(taken.values()))

        if info.nOrderBy and info.get_aOrderBy_iColumn(0) == KEY_COLUMN:
            info.orderByConsumed = True  # Keys are unique, so further columns in ORDER BY change nothing.
            info.idxNum = int(info.get_aOrderBy_desc(0))  # `Cursor.Filter` receives this as `reverse`.

    def constrained_fields(self) -> set[int]:
        """Return the numbers of the fields that some plan has taken in an equality or IN."""
        columns = (constraint.column for plan in self.plans for constraint in plan)
        return {column - FIRST_FIELD_COLUMN for column in columns if column >= FIRST_FIELD_COLUMN}

    def has_range_of_keys(self) -> bool:
        """Return whether some plan has taken a comparison of the key by size."""
        constraints = (constraint for plan in self.plans for constraint in plan)
        return any(taken.is_on_key and taken.operator not in _MATCHING for taken in constraints)

    def _read_constraints(self, info: apsw.IndexInfo) -> tuple[dict[int, Constraint], dict[int, Constraint]]:
        """Return, by SQLite's number, the equalities and key constraints, and the usable INs on fields."""
        offered: dict[int, Constraint] = {}
        field_lists: dict[int, Constraint] = {}
        for number in range(min(info.nConstraint, _CONSTRAINTS_MAX)):
            operator = self._operators.get(info.get_aConstraint_op(number))
            if not operator:
                continue
            if info.get_aConstraintUsage_in(number):
                if self._in_mode is InMode.NEVER:
                    continue
                operator = "in"

            column = info.get_aConstraint_iColumn(number)
            constraint = Constraint(column, operator, info.get_aConstraint_collation(number).upper())
            if constraint.is_on_key or constraint.is_equality:
                offered[number] = constraint
            elif operator == "in" and column >= FIRST_FIELD_COLUMN and info.get_aConstraint_usable(number):
                field_lists[number] = constraint
        return offered, field_lists

    def _in_mode_for(self, taken: Mapping[int, Constraint]) -> InMode:
        """Return how a plan with these constraints takes the values of IN."""
        has_equality = any(constraint.is_equality for constraint in taken.values())
        if self._in_mode.takes_sets and self._takes_sets_only_in_joins and not has_equality:
            return InMode.ONE_BY_ONE
        return self._in_mode

    def _without_costly_ins(self, taken: dict[int, Constraint], in_mode: InMode) -> dict[int, Constraint]:
        """Return these constraints without the INs that SQLite checks faster than the table reads them."""
        ins = [number for number, constraint in taken.items() if constraint.operator == "in"]
        has_one_key = any(constraint.is_on_key and constraint.is_equality for constraint in taken.values())
        if has_one_key and in_mode is not InMode.AS_SET_BESIDE_KEY:
            left_to_sqlite = ins  # There is one row to check, and a join would pass all values for each.
            if ins and in_mode is InMode.AS_SET:
                self.plans_without_list.add(len(self.plans))
        elif in_mode is InMode.ONE_BY_ONE:
            left_to_sqlite = ins[1:]  # SQLite would run the plan for each combination of their values.
        else:
            return taken
        return {number: constraint for number, constraint in taken.items() if number not in left_to_sqlite}

    def _count_joins(self, offered: Mapping[int, Constraint], taken: Mapping[int, Constraint]) -> int:
        """Count the taken equalities that compare with another table, and not with a constant.

        A constraint that is usable in every join order compares with a constant. Each call narrows those
        down, so they are known only after one preparation of the statement.
        """
        constants = self._always_usable.setdefault(tuple(offered.values()), set(taken))
        constants.intersection_update(taken)
        return sum(constraint.is_equality and number not in constants for number, constraint in taken.items())

    def _estimate(self, info: apsw.IndexInfo, taken: Mapping[int, Constraint], joins: int) -> None:
        """Set the rows and cost of the next plan in `info`, and record whether it assumes a unique column."""
        key_operators = [constraint.operator for constraint in taken.values() if constraint.is_on_key]
        if "eq" in key_operators or "is" in key_operators:
            rows_returned = rows_read = 1
        elif "in" in key_operators:
            # With the equality of a join, a long list has a JoinIndex of its own.
            rows_returned = rows_read = 3 if joins else _LISTED_KEYS_GUESSED
        elif not joins and any(map(self._is_assumed_unique, taken.values())):
            rows_returned = rows_read = 2  # A key is still better.
            self.unique_plans.add(len(self.plans))
        elif joins:
            rows_returned = rows_read = 4 + 96 // joins  # 100 for one equality, and always worse than a key
        else:
            # A comparison with a constant says little about the number of rows, and saves no reading unless
            # it is on the key. If it seemed to, SQLite would scan the table once for each side of an OR.
            rows_read = _rows_left_by(len(key_operators))
            rows_passing = round(_rows_left_by(len(taken)) * _selectivity(info, taken))
            # No filter may seem better than a range of keys, which also saves reading.
            rows_returned = max(rows_passing, _rows_left_by(2))
        info.estimatedRows = rows_returned
        info.estimatedCost = 10.0 * rows_read

    def _is_assumed_unique(self, constraint: Constraint) -> bool:
        return constraint.column in self._unique_columns and constraint.collation == "BINARY"


def _rows_left_by(constraints: int) -> int:
    """Guess how many rows pass this many constraints: each of the first two leaves a quarter."""
    return _ROWS_GUESSED >> (2 * min(constraints, 2))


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
