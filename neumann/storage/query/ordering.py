"""Finds out from the text of a statement whether the order of a column's values affects the result.

For example, a Decimal is stored as text, so `SELECT price` is fine, but `ORDER BY price` deserves a warning.
Only warnings.py acts on the answer. The analysis follows aliases, positions in ORDER BY, and functions that
return an argument. It works on the tokens and groups of tokens.py, in which names are *folded* to lower case.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import dropwhile, groupby, pairwise, takewhile

from neumann.storage.query.columns import fold
from neumann.storage.query.spelling import words_of
from neumann.storage.query.tokens import ARITHMETIC, COMPARING, NOTHING, Token, groups_of, is_whole, tokens_of

_EXTREMES = ("min", "max")
_PASS_THROUGH = ("", "coalesce", "ifnull", *_EXTREMES)
"""The functions that return one of their arguments. A plain parenthesis has no name."""
_COMPARING_ROWS = frozenset({"distinct", "natural", "with", "union", "intersect", "except"})
"""These keywords can compare a column without naming it."""


def is_only_shown(sql: str, table: str, column: str) -> bool:
    """Return whether the statement at most returns this folded column, converts it, or tests its type."""
    tokens = tokens_of(sql, (), table)

    # A position, as in ORDER BY 2, can use the column without naming it, and so can some keywords.
    after_by = dropwhile("by".__ne__, (token.word for token in tokens))
    has_position = any(before in ("by", ",") and word.isdecimal() for before, word in pairwise(after_by))
    if has_position or any(word in _COMPARING_ROWS for word, _ in words_of(sql)):
        return False

    # Apart from conversions and tests, each mention must be a bare result column of the outermost SELECT.
    *_, statement = groups_of(tokens)
    shown = sum(
        len(item) == 1 and column in item[0].yields and not item[0].inner
        for item in _result_columns(statement)
    )
    return shown == _count_raw_uses(tokens, column)


def _count_raw_uses(tokens: Sequence[Token], column: str) -> int:
    """Count the mentions of a column, except in IS NULL, CAST, TYPEOF and COUNT."""
    padded = [NOTHING, NOTHING, *tokens]
    words = [token.word for token in padded]
    return sum(
        column in token.yields
        and words[at + 1 : at + 3] != ["is", "null"]
        and not (words[at - 2] in ("cast", "typeof", "count") and words[at - 1] == "(")
        for at, token in enumerate(padded)
    )


def ordered_or_compared(sql: str, table: str, columns: Collection[str]) -> set[str]:
    """Return those of the folded `columns` that the statement compares, sorts, or passes to MIN or MAX."""
    affected: set[str] = set()
    stored = {column: {column} for column in columns}
    derived = dict(stored)  # the columns that each name stands for in the results of subqueries

    # Subqueries come first, so their aliases are known when the enclosing SELECT is reached.
    for select in groups_of(tokens_of(sql, (), table)):
        if not is_select(select):
            continue
        inputs = derived | stored if any(fold(table) in token.yields for token in select) else derived

        # Find the stored columns behind each result column, by its alias and by its position.
        aliases: dict[str, set[str]] = {}
        positions: dict[str, set[str]] = {}
        for number, item in enumerate(_result_columns(select), 1):
            expression, names = _without_alias(item)
            sources = _columns_of(expression[0], inputs) if len(expression) == 1 else set()
            positions[str(number)] = sources
            aliases.update(dict.fromkeys(names, sources))

        # An alias hides a column in the ORDER BY of its SELECT. Everywhere else, the column hides the alias.
        order_by_scope = inputs | aliases
        other_scope = aliases | inputs
        for term in _order_terms(select):
            affected |= positions.get(term.word) or _columns_of(term, order_by_scope)
        for operand in _operands(select):
            affected |= _columns_of(operand, other_scope)
        derived |= aliases
    return affected


def is_select(group: Sequence[Token]) -> bool:
    return any(token.word == "select" for token in group)


def aliases_of(select: Sequence[Token]) -> set[str]:
    """Return the names that a SELECT gives to its result columns, with or without AS."""
    return {name for item in _result_columns(select) for name in _without_alias(item)[1]}


def _result_columns(select: Sequence[Token]) -> list[list[Token]]:
    """Return the result columns of a SELECT."""
    rest = list(dropwhile(lambda token: token.word != "select", select))[1:]
    listed = takewhile(lambda token: token.word != "from", rest)
    return [list(item) for is_comma, item in groupby(listed, lambda token: token.word == ",") if not is_comma]


def _without_alias(item: list[Token]) -> tuple[list[Token], Collection[str]]:
    """Split a result column into its expression and its alias, if it has one."""
    if len(item) < 2 or item[-1].inner or item[-2].word in ARITHMETIC | COMPARING:
        return item, ()
    expression = item[:-2] if item[-2].word == "as" else item[:-1]
    return expression, item[-1].yields


def _order_terms(group: Sequence[Token]) -> Iterator[Token]:
    """Yield the terms of ORDER BY that are one name, position or call."""
    in_order_by = False
    for at, (before, token) in enumerate(pairwise(group), 1):
        in_order_by = before.word == "order" or (in_order_by and before.word != "limit")
        starts_term = in_order_by and before.word in ("by", ",")
        if starts_term and is_whole(group, at) and _word_at(group, at + 1) != "is":
            yield token


def _operands(select: Sequence[Token]) -> Iterator[Token]:
    """Yield what a SELECT compares, passes to MIN or MAX, or sorts in a window. Subqueries are left out."""
    pending = [select]
    while pending:
        group = pending.pop()
        awaits_upper_bound = False
        for at, token in enumerate(group):
            sides: tuple[int, ...] = ()
            if token.word in COMPARING and _word_at(group, at + 1) != "null":
                sides = (at - 1, at + 1)
                awaits_upper_bound = token.word == "between"
            elif token.word == "and" and awaits_upper_bound:
                sides = (at + 1,)
                awaits_upper_bound = False
            yield from (group[side] for side in sides if is_whole(group, side))

            if token.function in _EXTREMES:
                yield token
            if token.inner and not is_select(token.inner):
                yield from _order_terms(token.inner)
                pending.append(token.inner)


def _columns_of(operand: Token, meanings: Mapping[str, set[str]]) -> set[str]:
    """Return the columns whose unconverted values an operand can have.

    `meanings` maps each name in scope to the columns that it stands for.
    """
    columns: set[str] = set()
    pending = [operand]
    while pending:
        token = pending.pop()
        inner = token.inner
        if not inner or is_select(inner):
            columns.update(*(meanings.get(name, ()) for name in token.yields))
        elif token.function in _PASS_THROUGH:
            pending += (
                argument
                for at, argument in enumerate(inner)
                if _word_at(inner, at - 1) in ("", ",", "then", "else") and is_whole(inner, at)
            )
    return columns


def _word_at(group: Sequence[Token], at: int) -> str:
    return group[at].word if 0 <= at < len(group) else ""
