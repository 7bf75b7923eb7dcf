"""Finds the columns that a statement compares with text, which SQLite does not report.

Only warnings depend on the result, so the analysis follows names, aliases, lists and subqueries, but no other
expressions. It works on the tokens and groups of tokens.py, in which names are *folded* to lower case.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from neumann.storage.query.columns import Interrupt
from neumann.storage.query.tokens import ANY_TEXT, COMPARING, NOTHING, Token, groups_of, operand, tokens_of

_Comparison = tuple[str, frozenset[str], frozenset[str]]
"""An operator, and what its left and right side stand for (see `Token.yields`)."""


def compared_with_text(tokens: Sequence[Token], texts: Collection[str], check: Interrupt) -> set[str]:
    """Return the folded columns that are compared with a text, or with one of the columns in `texts`."""
    comparisons: list[_Comparison] = []
    aliases: dict[str, frozenset[str]] = {}
    for group in groups_of(tokens):
        check()
        comparisons += comparisons_in(group)
        for source, keyword, alias in zip(group, group[1:], group[2:], strict=False):
            if keyword.word == "as" and alias.word != "(":
                aliases.update(dict.fromkeys(alias.yields, source.yields))

    # If one side of a comparison can be text, also through an alias, the other side is affected.
    compared: set[str] = set()
    all_texts = {ANY_TEXT, *texts}
    for _, *sides in comparisons:
        check()
        left, right = (side.union(*(aliases.get(name, ()) for name in side)) for side in sides)
        if left & all_texts:
            compared |= right
        if right & all_texts:
            compared |= left
    return compared


def is_only_inside(sql: str, table: str, column: str, functions: Collection[str]) -> bool:
    """Return whether the folded column occurs, and always as the first argument of one of `functions`."""
    tokens = [NOTHING, NOTHING, *tokens_of(sql, (), table)]
    mentions = {
        function.word in functions and before.word == "("
        for function, before, token in zip(tokens, tokens[1:], tokens[2:], strict=False)
        if column in token.yields and before.word != "as"
    }
    return mentions == {True}


def comparisons_in(group: Sequence[Token]) -> Iterator[_Comparison]:
    """Yield the operator and the two sides of each comparison."""
    for at, token in enumerate(group):
        if token.word in COMPARING:
            yield token.word, operand(group, at - 1), operand(group, at + 1)
        elif token.word == "case" and [later.word for later in group[at + 2 : at + 3]] == ["when"]:
            # CASE x WHEN y compares x with y.
            yield token.word, operand(group, at + 1), operand(group, at + 3)
        elif token.word == "using":
            # USING (x) compares the column x of two tables.
            yield from ((token.word, frozenset({name}), frozenset({name})) for name in operand(group, at + 1))

        # The lower bound of BETWEEN was yielded above. The upper bound follows the next AND.
        if token.word == "between":
            after_and = (end + 1 for end in range(at, len(group)) if group[end].word == "and")
            yield token.word, operand(group, at - 1), operand(group, next(after_and, -1))
