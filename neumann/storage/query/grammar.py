"""Tells the parts of an SQL expression apart by their positions, for scopes.py.

A word's spelling is not enough, because SQLite takes many keywords for names too, such as `end` or `desc`.
All functions take the words of `spelling.words_of`, followed by a few empty ones.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import takewhile

from neumann.storage.query.columns import fold
from neumann.storage.query.spelling import name_of

_SIGNS_BEFORE_OPERAND = frozenset("(,+-*/%|&<>=~")
_KEYWORDS_BEFORE_OPERAND = frozenset(
    {"select", "distinct", "all", "where", "on", "by", "having", "limit", "offset", "case", "when", "then"}
    | {"else", "and", "or", "is", "between", "like", "glob", "regexp", "match", "escape"}
)
_NEVER_COLUMNS = frozenset(
    {"select", "values", "with", "distinct", "all", "not", "case", "when", "exists", "from", "where", "order"}
    | {"null", "true", "false", "current_date", "current_time", "current_timestamp"}
    | {"group", "having", "limit", "union", "intersect", "except"}
)
"""The keywords that can stand where an operand may begin, or after the `*` of `SELECT *`."""
_IN_WINDOW = frozenset(
    {("partition", "by"), ("current", "row"), ("unbounded", "preceding"), ("unbounded", "following")}
)
_ENDS_OF_EXPRESSION = frozenset({"null", "isnull", "notnull", "true", "false"})
_AGGREGATES = frozenset(
    {"avg", "count", "group_concat", "max", "min", "string_agg", "sum", "total"}
    | {"json_group_array", "json_group_object", "jsonb_group_array", "jsonb_group_object"}
    | {"median", "percentile", "percentile_cont", "percentile_disc"}
)


def name_or_text(word: str) -> str:
    """Return the folded name of a table or an alias. SQLite accepts those in single quotes too."""
    if word.startswith("'"):
        return fold(word[1:-1].replace("''", "'"))
    return name_of(word)


def operands(words: Sequence[str]) -> set[int]:
    """Return the positions of the names that stand where an expression has an operand.

    Functions, qualifiers, and tables after a comma are among them, but the columns in USING are not.
    """
    positions = set[int]()
    expects_operand = False
    is_in_using = False
    for at, word in enumerate(words):
        before = words[at - 1]
        is_qualified = before == "." and name_or_text(words[at - 2]) and name_of(word)
        is_column = is_qualified or (expects_operand and _may_be_column(words, at))
        if is_column and not is_in_using:
            positions.add(at)

        if word in ("using", ")"):
            is_in_using = word == "using"
        if word == "not":  # An operand follows in `NOT a`, but an operator in `a NOT LIKE b`.
            continue
        is_before_operand = word in _SIGNS_BEFORE_OPERAND or word in _KEYWORDS_BEFORE_OPERAND
        is_before_operand |= (before, word) == ("distinct", "from")
        expects_operand = is_before_operand and not is_column and (before, word) != ("over", "(")
    return positions


def _may_be_column(words: Sequence[str], at: int) -> bool:
    """Return whether the word at the start of an operand is a name."""
    word, after = words[at], words[at + 1]
    is_blob = word == "x" and after.startswith("'")
    return (
        bool(name_of(word)) and word not in _NEVER_COLUMNS and (word, after) not in _IN_WINDOW and not is_blob
    )


def is_alias(
    words: Sequence[str],
    first: int,
    last: int,
    operand_positions: Container[int],
    closings: Mapping[int, int],
) -> bool:
    """Return whether a result column of several words, between these positions, ends with an alias."""
    before, word = words[last - 1], words[last]
    if before == "as":
        return True
    if last in operand_positions or word in _ENDS_OF_EXPRESSION or before in ("collate", "over", "in"):
        return False
    if word == "end":  # It is an alias if each CASE has already ended.
        keywords = [words[at] for at in _unnested(first, last, closings) if at not in operand_positions]
        return keywords.count("case") <= keywords.count("end")
    if word.startswith("'"):
        return before == ")" or last - 1 in operand_positions
    return bool(name_of(word))


def only_column(words: Sequence[str], first: int, last: int, operand_positions: Container[int]) -> int | None:
    """Return the position of the column if an expression only repeats one, as `t.a` or `(a)` do."""
    while first < last:
        if words[last - 1] == "collate":
            last -= 2
        elif (words[first], words[last]) == ("(", ")"):
            first, last = first + 1, last - 1
        elif words[first + 1] == "." and name_or_text(words[first]):
            first += 2
        else:
            return None
    return last if first == last and last in operand_positions else None


def opens_aggregate(words: Sequence[str], at: int, closings: Mapping[int, int]) -> bool:
    """Return whether the parenthesis at this position has the arguments or the FILTER of an aggregate."""
    function = name_of(words[at - 1])
    is_filter = function == "filter" and words[at + 1] == "where"
    if (function not in _AGGREGATES and not is_filter) or at not in closings:
        return False

    # With OVER, it is a window function, which has a result for each row.
    end = closings[at]
    if words[end + 1] == "filter":
        end = closings.get(end + 2, end)
    if words[end + 1] == "over":
        return False

    # With several arguments, `min` and `max` compare those.
    arguments = takewhile(
        "order".__ne__, (words[inner] for inner in _unnested(at + 1, closings[at], closings))
    )
    return function not in ("min", "max") or "," not in arguments


def _unnested(start: int, stop: int, closings: Mapping[int, int]) -> Iterator[int]:
    """Yield the positions in this range, without those inside of parentheses."""
    while start < stop:
        yield start
        start = closings.get(start, start) + 1
