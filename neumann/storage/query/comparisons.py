"""Reads from the text of a statement which columns it compares with text. SQLite does not report that.

Only warnings depend on it, so it follows names, aliases, lists and subqueries, and no further expressions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple

from neumann.storage.query.columns import Interrupt, fold
from neumann.storage.query.spelling import names_in, words_of

_TEXT = "\0"
"""Stands for any text among the names of columns. No statement contains it."""
_SIGNS = frozenset("=<>!")
_COMPARING = _SIGNS | {"is", "in", "between"}
_MODIFIERS = frozenset({"not", "distinct", "all"})
_ARITHMETIC = frozenset("+-*/%|&")
_BEFORE_OPERAND = _COMPARING | _ARITHMETIC | {"", ",", "and", "or", "on", "using", "as", "from", "join"}
_BEFORE_OPERAND |= {"select", "where", "having", "case", "when", "then", "else", "by", "values"}
"""After any other word, a parenthesis begins the arguments of a function."""
_TEXT_FUNCTIONS = frozenset(
    {"lower", "upper", "trim", "ltrim", "rtrim", "substr", "replace", "printf", "format", "strftime"}
)


class _Token(NamedTuple):
    """A word, or a whole parenthesis. `yields` are the folds of the columns that it stands for, or _TEXT."""

    word: str
    yields: frozenset[str] = frozenset()


_NOTHING = _Token("")
_Pair = tuple[frozenset[str], frozenset[str]]


def compared_with_text(
    sql: str, params: Sequence[object] | Mapping[str, object], texts: Collection[str], check: Interrupt
) -> set[str]:
    """The folds of the columns that are compared with a text, or with one of the columns `texts`."""
    pairs: list[_Pair] = []
    aliases: dict[str, frozenset[str]] = {}
    for group in _groups(_tokens(sql, params)):
        check()
        pairs += _pairs(group)
        for source, keyword, alias in zip(group, group[1:], group[2:], strict=False):
            if keyword.word == "as" and alias.word != "(":
                aliases.update(dict.fromkeys(alias.yields, source.yields))
    compared: set[str] = set()
    all_texts = {_TEXT, *texts}
    for pair in pairs:
        check()
        left, right = (side.union(*(aliases.get(name, ()) for name in side)) for side in pair)
        if left & all_texts:
            compared |= right
        if right & all_texts:
            compared |= left
    return compared


def is_only_inside(sql: str, column: str, functions: Collection[str]) -> bool:
    """Whether the statement names this fold, and each time as the first argument of such a function."""
    tokens = [_NOTHING, _NOTHING, *_tokens(sql, ())]
    mentions = {
        function.word in functions and before.word == "("
        for function, before, token in zip(tokens, tokens[1:], tokens[2:], strict=False)
        if column in token.yields and before.word != "as"
    }
    return mentions == {True}


def _tokens(sql: str, params: Sequence[object] | Mapping[str, object]) -> list[_Token]:
    """The words of a statement, without table qualifiers and the words that only modify an operator."""
    tokens: list[_Token] = []
    numbers: dict[str, int] = {}
    highest = 0
    for word, end in words_of(sql):
        previous = tokens[-1] if tokens else _NOTHING
        if word == "." and previous.yields:
            tokens.pop()
        elif word[0] in "?:@$":
            if word == "?":
                number = int("".join(takewhile(str.isdecimal, sql[end : end + 9])) or highest + 1)
            else:
                number = numbers.setdefault(word, highest + 1)
            highest = max(highest, number)
            values = [params.get(word[1:])] if isinstance(params, Mapping) else params[number - 1 : number]
            tokens.append(_Token("?", frozenset(_TEXT for value in values if isinstance(value, str))))
        elif word[0] == "'":
            tokens.append(_Token("'", frozenset({_TEXT})))
        elif word not in _MODIFIERS and not _continues(previous.word, word):
            tokens.append(_Token(word, frozenset(map(fold, names_in(word)))))
    return tokens


def _continues(previous: str, word: str) -> bool:
    """Whether the word is the rest of a token, as in `<=`, `?12` and IS DISTINCT FROM."""
    return (
        {previous, word} <= _SIGNS
        or (previous == "?" and word.isdecimal())
        or (previous, word) == ("is", "from")
    )


def _groups(tokens: Sequence[_Token]) -> Iterator[list[_Token]]:
    """Yield the contents of each parenthesis, and then the statement. An inner one has become one token."""
    stack: list[list[_Token]] = [[]]
    for token in tokens:
        if token.word == "(":
            stack.append([])
        elif token.word == ")" and len(stack) > 1:
            inner, outer = stack.pop(), stack[-1]
            yield inner
            function = outer.pop().word if outer and outer[-1].word not in _BEFORE_OPERAND else ""
            outer.append(_Token("(", _result_of(function, inner)))
        else:
            stack[-1].append(token)
    yield stack[0]


def _result_of(function: str, inner: list[_Token]) -> frozenset[str]:
    if function:
        is_text = function in _TEXT_FUNCTIONS or [token.word for token in inner[-2:]] == ["as", "text"]
        return frozenset({_TEXT} if is_text else ())
    if inner and inner[0].word == "select":
        return _operand(inner, 1)
    starts = [0, *(at + 1 for at, token in enumerate(inner) if token.word in (",", "values"))]
    return frozenset().union(*(_operand(inner, at) for at in starts))


def _pairs(group: list[_Token]) -> Iterator[_Pair]:
    """Yield the two sides of each comparison."""
    for at, token in enumerate(group):
        if token.word in _COMPARING:
            yield _operand(group, at - 1), _operand(group, at + 1)
        elif token.word == "case" and [one.word for one in group[at + 2 : at + 3]] == ["when"]:
            yield _operand(group, at + 1), _operand(group, at + 3)
        elif token.word == "using":
            yield from ((frozenset({name}), frozenset({name})) for name in _operand(group, at + 1))
        if token.word == "between":
            after_and = (end + 1 for end in range(at, len(group)) if group[end].word == "and")
            yield _operand(group, at - 1), _operand(group, next(after_and, -1))


def _operand(group: list[_Token], at: int) -> frozenset[str]:
    """What the token at this position yields, unless it is only a part of an expression."""
    is_part = any(token.word in _ARITHMETIC for token in group[max(at - 1, 0) : at + 2])
    return group[at].yields if 0 <= at < len(group) and not is_part else frozenset()
