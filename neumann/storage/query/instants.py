"""Compares times by the instants that they name, in the column `time` and the datetime fields of a model.

Those columns hold their stored text, and have a *collation*, a function by which SQLite compares texts. The
collation of a column does not pass through a function, CASE or a subquery, so `MAX(at) > '...'` would compare
plain text. A collation that the statement spells does pass, and `collate` inserts it at those places.
"""

import dataclasses
import re
from collections.abc import Collection
from datetime import UTC, datetime
from functools import lru_cache
from itertools import chain, pairwise

from neumann.storage.query.columns import fold
from neumann.storage.query.spelling import name_of, names_in, words_of

COLLATION = "NEUMANN_INSTANT"
COLLATE = f"/*\ue002*/COLLATE {COLLATION}/**/"
"""The SQL comments set it apart from the user's text, so that it can be removed from a column's name."""

_COLLATION_WORD = fold(COLLATION)
_TIME = re.compile(r"\d{4}-\d\d-\d\d(?:[T ][\d:]++(?:[.,](?P<fraction>\d++))?[-+\d:Z]*+)?")
_TIME_CHARS_MAX = 64
_PASSING = frozenset(
    {"min", "max", "coalesce", "ifnull", "nullif", "iif", "if", "datetime"}
    | {"lag", "lead", "first_value", "last_value", "nth_value"}
)
"""The functions that return the time which they get."""
_CLAUSES = frozenset({"select", "from", "where", "group", "having", "order", "limit"})
_AFTER_A_LISTED_COLUMN = frozenset({",", "from", "asc", "desc", "limit", ";", ""})
_BEFORE_AN_OPERAND = frozenset(
    {"select", "distinct", "where", "having", "on", "by", "and", "or", "not", "between"}
    | {"when", "then", "else", "<", ">", "="}
)


def compare(left: str, right: str) -> int:
    """Compare two texts by their instants. As in SQLite, a time without a zone is in UTC."""
    # HOT PATH: two times in UTC that have the same form compare as text.
    if len(left) != len(right) or not left[-1:] == right[-1:] == "Z" or left[10:11] != right[10:11]:
        # Each cell of `time` differs and is already in that form, so it would only flood the cache.
        if len(left) <= _TIME_CHARS_MAX and left[10::19] != "TZ":
            left = _in_utc(left)
        if len(right) <= _TIME_CHARS_MAX and right[10::19] != "TZ":
            right = _in_utc(right)
    return (left > right) - (left < right)


@lru_cache(maxsize=16_384)
def _in_utc(text: str) -> str:
    """Return a time in the form of the column `time`, and any other text unchanged."""
    match = _TIME.fullmatch(text)
    if not match:
        return text
    try:
        parsed = datetime.fromisoformat(text)
        if parsed.tzinfo:
            parsed = parsed.astimezone(UTC)
    except ValueError, OverflowError:  # A bound such as 24:00 must still follow the times of its day.
        return text.replace(" ", "T")
    return f"{parsed.isoformat()[:19]}.{match['fraction'] or '':0<9}Z"  # A datetime has no nanoseconds.


@dataclasses.dataclass(slots=True)
class _InstantGroup:
    """The statement, or a pair of parentheses in it, as far as it has been read.

    Attributes:
        opener: The word before the parentheses, such as the name of a function.
        clause: The keyword of the current clause.
        is_operand: Whether a subquery here stands for a value, and not for a table or a list.
        left_end: For the list of an IN, the offset at which the left side ends.
        has_time: Whether the current result column, or else the group, mentions a time.
        columns: For a subquery, `has_time` of each result column that has ended.
    """

    opener: str = ""
    clause: str = ""
    is_operand: bool = False
    left_end: int = 0
    has_time: bool = False
    columns: list[bool] | None = None


def collate(sql: str, columns: Collection[str]) -> str:
    """Insert COLLATE wherever one of these folded columns, or an alias of it, would lose its collation."""
    names = {*columns, _COLLATION_WORD}
    if names.isdisjoint(map(fold, names_in(sql))):
        return sql

    # An alias can be used before its definition, so the first pass only collects the aliases.
    _find_offsets(sql, columns, names)
    offsets = _find_offsets(sql, columns, names)
    return COLLATE.join(sql[start:end] for start, end in pairwise([0, *offsets, len(sql)]))


def may_compare_write_time(sql: str) -> bool:
    """Return whether the column `time` needs the collation, which would double the cost of sorting by it.

    Its cells all have one form, so it needs none in a single SELECT that only shows it or sorts by it.
    """
    depth = selects = 0
    before = ""
    for (word, _), (after, _) in pairwise(chain(words_of(sql), [("", 0)])):
        depth += (word == "(") - (word == ")")
        selects += word in ("select", "values")
        if name_of(word) == "time":
            is_alone = before in ("select", "by", ",") and after in _AFTER_A_LISTED_COLUMN
            if depth or not is_alone:
                return True
        before = word if "." not in (word, after) else before
    return selects > 1


def _find_offsets(sql: str, columns: Collection[str], names: set[str]) -> list[int]:
    """Return the ascending offsets that need COLLATE, and add possible aliases of `columns` to `names`."""
    offsets = set()
    collated = set()  # A second COLLATE at these offsets would replace the statement's own.
    groups = [_InstantGroup()]
    before = ""
    left_end = 0
    for (word, end), (after, _) in pairwise(chain(words_of(sql), [("", 0)])):
        group = groups[-1]
        if before == "collate":
            collated.add(end)
        if word == "(":
            is_listed = before == "," and group.clause != "from"
            is_argument = before == "(" and group.opener in _PASSING
            is_operand = before in _BEFORE_AN_OPERAND or is_listed or is_argument
            opener = group.opener if before in ("(", ",") and group.opener in _PASSING else before
            groups.append(_InstantGroup(opener, group.clause, is_operand, left_end))
        elif word == ")" and len(groups) > 1:
            groups.pop()
            is_time = group.has_time if group.columns is None else group.columns == [True]
            groups[-1].has_time |= is_time
            if group.columns == [True] and group.is_operand:
                offsets.add(end)
        elif word == "select" and group.columns is None:
            group.clause, group.columns = word, []
        elif word in _CLAUSES or word == ",":
            if group.clause == "select" and group.columns is not None:
                group.columns.append(group.has_time)
                group.has_time = False
            if word != ",":
                group.clause = word
        elif word == _COLLATION_WORD:  # nested_times.py has found a time here.
            group.has_time = True
            around = groups[-2] if group.opener.endswith("_extract") else group
            if around.opener == "in" and around.columns is None:
                offsets.add(around.left_end)
        elif not group.clause and group.opener and after in (",", ")"):  # as in WITH c(a, b) AS
            names.update(map(fold, names_in(word)))
        elif name_of(word) in names and after not in ("(", "."):
            group.has_time = True
            is_argument = group.opener in _PASSING and group.columns is None and after in (",", ")")
            is_case_result = after in ("when", "else", "end")
            # Of two columns, the left one would decide the collation.
            is_right_operand = before in ("<", ">", "=") and name_of(word) in columns and after != "collate"
            if is_argument or is_case_result or is_right_operand:
                offsets.add(end)
            # IN takes the collation only from its left side.
            if group.opener == "in" and group.columns is None and after in (",", ")"):
                offsets.add(group.left_end)
        elif group.has_time and group.clause == "select" and after in (",", "from"):
            is_alias = before in ("as", ")", "end") or name_of(before) in names
            if is_alias and name_of(word) not in ("", "end"):
                names.add(name_of(word))
        before = word if "." not in (word, after) else before  # A qualifier does not count.
        left_end = left_end if word in ("not", "in") else end
    return sorted(offsets - collated)
