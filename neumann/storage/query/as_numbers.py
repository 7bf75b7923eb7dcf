"""Finds the columns that a statement treats as numbers, and whether a table's keys sort like numbers.

Keys are text, so with the keys "9" and "10", `MAX(key)` is "9". A text field in `price > 5` is just as
surprising. warnings.py reports both, and no result depends on this module.

The analysis follows bare columns, and leaves out a name that could mean something else. It works on the
tokens and groups of tokens.py, in which names are *folded* to lower case.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import groupby, pairwise, repeat

from neumann.format.command import row_key, table_end
from neumann.storage.query.columns import Interrupt, fold
from neumann.storage.query.comparisons import comparisons_in
from neumann.storage.query.ordering import aliases_of, is_select
from neumann.storage.query.tokens import (
    ANY_NUMBER,
    ANY_TEXT,
    BEFORE_OPERAND,
    Token,
    groups_of,
    operand,
    tokens_of,
)
from neumann.storage.store.view import View

_RANGES = ("<", ">", "between")
_EXTREMES = ("min", "max")
_COMPOUNDS = ("union", "intersect", "except")
_PAGING = re.compile(r'order\s+by\s+(?:[\w"]+\.)?"?key"?\s+(?:(?:asc|desc)\s+)?limit\b')
_JSON_EACH_COLUMNS = ("key", "value", "atom", "id", "parent")
"""The columns of json_each and json_tree that can hold numbers."""
_NUMBER = Token("0", frozenset({ANY_NUMBER}))
_NUMERIC_KEY = re.compile(r"-?[0-9]+(?:\.[0-9]+)?")
_DIGIT = re.compile(r"\b[0-9]")
_KEYS_AT_EACH_END = 12
"""Enough to meet two lengths: in descending text order, 99 follows the ten keys from 999 to 990."""


class NumericUse:
    """Finds where one statement uses columns as numbers. `tables` are all the tables that it reads."""

    def __init__(
        self,
        sql: str,
        params: Sequence[object] | Mapping[str, object],
        tables: Collection[str],
        check: Interrupt,
    ) -> None:
        self._sql = sql
        self._params = params
        self._tables = {*map(fold, tables)}
        self._check = check
        values = params.values() if isinstance(params, Mapping) else params
        self._has_number = any(isinstance(value, int | float) for value in values) or bool(_DIGIT.search(sql))

    def compared_with_number(self, table: str) -> set[str]:
        """Return the folded names of the table's columns that are compared with a number."""
        if not self._has_number:
            return set()
        groups, ambiguous = self._parse(table)
        sides = (names for group in groups for _, names in _compared_with(group, ANY_NUMBER))
        return {name for names in sides for name in names} - ambiguous

    def key_lengths(self, view: View, table: str) -> KeyLengths | None:
        """Return a collector for the table's keys if the key is in MIN, MAX or a range, and otherwise None.

        `key = 7` needs none, because SQLite converts the number. Paging from a text is correct too. There is
        also none if the name `key` is ambiguous.
        """
        sql = self._sql.lower()
        if "key" not in sql or not any(sign in sql for sign in _EXTREMES + _RANGES):
            return None  # Most statements need no parsing.
        groups, ambiguous = self._parse(table)
        if "key" in ambiguous:
            return None

        lengths = KeyLengths(table)
        if any(_has_extreme_key(group) or _bounds_key(group, ANY_NUMBER) for group in groups):
            lengths.add_ends(view)
            return lengths

        # A range of texts is usually correct, so it does not pay for reading more keys.
        has_range = any(_bounds_key(group, ANY_TEXT) for group in groups)
        return lengths if has_range and not _PAGING.search(sql) else None

    def _parse(self, table: str) -> tuple[list[Sequence[Token]], set[str]]:
        """Return the groups in which a bare name can be a column of the table, and the ambiguous names.

        A name is ambiguous if the statement also defines it, for example as an alias.
        """
        groups: list[Sequence[Token]] = []
        ambiguous: set[str] = set()
        for select in _selects(_merge_numbers(tokens_of(self._sql, self._params, table))):
            self._check()
            ambiguous.update(_names_defined(select))

            # Skip a SELECT that names only other tables. Subqueries get their own turn in this loop.
            named_tables = self._tables & {name for token in select for name in token.yields}
            pending: list[Sequence[Token]] = (
                [select] if not named_tables or fold(table) in named_tables else []
            )
            while pending:
                group = pending.pop()
                groups.append(group)
                pending += (token.inner for token in group if token.inner and not is_select(token.inner))
        return groups, ambiguous


def _selects(tokens: Sequence[Token]) -> Iterator[list[Token]]:
    """Yield each SELECT. Those of a compound are separate, because each has its own tables."""
    for group in filter(is_select, groups_of(tokens)):
        for is_operator, select in groupby(group, lambda token: token.word in _COMPOUNDS):
            if not is_operator:
                yield list(select)


def _merge_numbers(tokens: Sequence[Token]) -> list[Token]:
    """Merge the sign, digits and decimal point of each number into one token."""
    joined: list[Token] = []
    for token in tokens:
        if not token.word.isdecimal() and token.word != ".":
            joined.append(token)
        elif len(joined) > 1 and joined[-1].word in "+-" and joined[-2].word in {"(", *BEFORE_OPERAND}:
            joined[-1] = _NUMBER  # The + or - was the number's sign.
        elif joined[-1:] != [_NUMBER]:
            joined.append(_NUMBER)
    return joined


def _names_defined(select: Sequence[Token]) -> Iterator[str]:
    """Yield the names that a SELECT introduces: aliases, and the columns of JSON functions and of WITH."""
    yield from aliases_of(select)
    for token, following in pairwise(select):
        if token.word == "as" and not following.inner:
            yield from following.yields
        if following.function in ("json_each", "json_tree"):
            yield from _JSON_EACH_COLUMNS

    for head, keyword, body in zip(select, select[1:], select[2:], strict=False):
        if keyword.word == "as" and body.inner:  # WITH name(columns) AS (...)
            yield from (name for column in head.inner for name in column.yields)


def _compared_with(group: Sequence[Token], kind: str) -> Iterator[tuple[str, frozenset[str]]]:
    """Yield the operator and the other side of each comparison with a value of this kind."""
    for operator, left, right in comparisons_in(group):
        for side, other in ((left, right), (right, left)):
            # In a row value such as `(a, b) = (1, 'x')`, the value may belong to another column.
            if other == {kind} or (kind in other and len(side) == 1):
                yield operator, side


def _bounds_key(group: Sequence[Token], kind: str) -> bool:
    """Return whether the group limits the key to a range, with a bound of this kind."""
    return any(operator in _RANGES and "key" in names for operator, names in _compared_with(group, kind))


def _has_extreme_key(group: Sequence[Token]) -> bool:
    """Return whether the group contains MIN(key) or MAX(key)."""
    arguments = (token.inner for token in group if token.function in _EXTREMES)
    return any(len(inner) == 1 and "key" in operand(inner, 0) for inner in arguments)


class KeyLengths:
    """Tracks whether the keys that a statement reads are all numbers, and differ in length.

    Such keys may sort differently as text than as numbers.
    """

    def __init__(self, table: str) -> None:
        self._prefix = row_key(table, "")
        self._end = table_end(table)
        self._are_numbers = True
        self._lengths: set[int] = set()

    def add_ends(self, view: View) -> None:
        """Count the keys at both ends as read. MIN and MAX may read one row, and `key > 99` none."""
        for reverse in (False, True):
            if self._are_numbers:
                rows = view.scan(self._prefix, self._end, _KEYS_AT_EACH_END, reverse)
                self.add([address for address, _ in rows])

    def add(self, addresses: Sequence[str]) -> None:
        """Record the keys of these row addresses, each of which is the table's prefix and a key."""
        if self._are_numbers:
            self._are_numbers = all(map(_NUMERIC_KEY.fullmatch, addresses, repeat(len(self._prefix))))
            self._lengths.update(map(len, addresses))

    @property
    def are_uneven_numbers(self) -> bool:
        return self._are_numbers and len(self._lengths) > 1
