"""A rough parser of SQL, for the checks that decide on warnings.

`tokens_of` turns a statement into a flat list of tokens. `groups_of` then nests them: a *group* is the
content of one pair of parentheses, or the whole statement. `SELECT max(a) FROM t` has two groups. The first
is `a`. The second is `select`, `(`, `from`, `t`, where the token `(` stands for the whole call.

Names are *folded* to lower case, as SQL ignores their case.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from neumann.storage.query.columns import fold
from neumann.storage.query.spelling import names_in, words_of

ANY_TEXT = "\0"
"""Stands for any text among the names of columns. No statement contains it."""
ANY_NUMBER = "\0#"
"""The same for any number."""
FOREIGN = "\0."
"""Precedes the name of a column whose qualifier is another table."""
_SIGNS = frozenset("=<>!")
COMPARING = _SIGNS | {"is", "in", "between"}
_MODIFIERS = frozenset({"not", "distinct", "all"})
ARITHMETIC = frozenset("+-*/%|&")
BEFORE_OPERAND = COMPARING | ARITHMETIC | {"", ",", "and", "or", "on", "using", "as", "from", "join"}
BEFORE_OPERAND |= {"select", "where", "having", "case", "when", "then", "else", "by", "values"}
"""After any other word, a parenthesis begins the arguments of a function."""
_TEXT_FUNCTIONS = frozenset(
    {"lower", "upper", "trim", "ltrim", "rtrim", "substr", "replace", "printf", "format", "strftime"}
)


class Token(NamedTuple):
    """A word, or a pair of parentheses with its content.

    Attributes:
        word: The word itself, or `(` for parentheses, `'` for a text literal, and `?` for a parameter.
        yields: What the token may evaluate to: folded column names, ANY_TEXT or ANY_NUMBER.
        function: The function's name, if the parentheses are a call.
        inner: The tokens inside the parentheses.
    """

    word: str
    yields: frozenset[str] = frozenset()
    function: str = ""
    inner: Sequence[Token] = ()


NOTHING = Token("")


def tokens_of(sql: str, params: Sequence[object] | Mapping[str, object], table: str) -> list[Token]:
    """Split a statement into tokens, without table qualifiers and words that only modify an operator.

    A column that certainly does not belong to `table` yields its name with FOREIGN.
    """
    other_tables = _other_tables(sql, table)
    prefix = ""
    tokens: list[Token] = []
    parameter_numbers: dict[str, int] = {}
    highest_number = 0

    for word, end in words_of(sql):
        previous = tokens[-1] if tokens else NOTHING
        if word == "." and previous.yields:
            # The previous token was a qualifier, as in `users.name`.
            prefix = FOREIGN if tokens.pop().yields <= other_tables else ""
        elif word[0] in "?:@$":
            # Number the parameter as SQLite does, to find its value.
            if word == "?":
                digits = "".join(takewhile(str.isdecimal, sql[end : end + 9]))  # as in ?12
                number = int(digits or highest_number + 1)
            else:
                number = parameter_numbers.setdefault(word, highest_number + 1)
            highest_number = max(highest_number, number)
            values = [params.get(word[1:])] if isinstance(params, Mapping) else params[number - 1 : number]
            tokens.append(Token("?", _kind_of(values[0] if values else None)))
        elif (previous.word, word) == ("<", ">"):
            tokens[-1] = Token("!")  # the same as !=
        elif word[0] == "'":
            tokens.append(Token("'", frozenset({ANY_TEXT})))
        elif word not in _MODIFIERS and not _continues(previous.word, word):
            tokens.append(Token(word, frozenset(prefix + fold(name) for name in names_in(word))))
            prefix = ""
    return tokens


def _kind_of(parameter: object) -> frozenset[str]:
    if isinstance(parameter, str):
        return frozenset({ANY_TEXT})
    return frozenset({ANY_NUMBER} if isinstance(parameter, int | float) else ())


def _other_tables(sql: str, table: str) -> set[str]:
    """Return the names and aliases after FROM, JOIN or a comma that cannot mean `table` or a subquery."""
    if "." not in sql:
        return set()
    words = [fold(next(names_in(word), word)) for word, _ in words_of(sql)]
    if "with" in words:  # Any name may be that of a subquery.
        return set()

    own_names, other_names = set[str](), set[str]()
    for at, (before, word) in enumerate(pairwise(words), 1):
        # The name, and the word that may be its alias.
        names = [name for name in words[at : at + 3] if name != "as"][:2]
        if word == fold(table):
            own_names.update(names)
        elif word != "(" and (before in ("from", "join") or (before == "," and "." not in names)):
            other_names.update(names)
    return other_names - own_names


def _continues(previous: str, word: str) -> bool:
    """Return whether the word is the rest of a token, as in `<=`, `?12` and IS DISTINCT FROM."""
    return (
        {previous, word} <= _SIGNS
        or (previous == "?" and word.isdecimal())
        or (previous, word) == ("is", "from")
    )


def groups_of(tokens: Sequence[Token]) -> Iterator[list[Token]]:
    """Yield each group before the one that encloses it, in which it has become a single token."""
    stack: list[list[Token]] = [[]]
    for token in tokens:
        if token.word == "(":
            stack.append([])
        elif token.word == ")" and len(stack) > 1:
            inner, outer = stack.pop(), stack[-1]
            yield inner
            is_call = outer and outer[-1].word not in BEFORE_OPERAND
            function = outer.pop().word if is_call else ""
            outer.append(Token("(", _result_of(function, inner), function, inner))
        else:
            stack[-1].append(token)
    yield stack[0]


def _result_of(function: str, inner: list[Token]) -> frozenset[str]:
    """Return what a call, a subquery or a list in parentheses yields."""
    if function:
        is_text = function in _TEXT_FUNCTIONS or [token.word for token in inner[-2:]] == ["as", "text"]
        return frozenset({ANY_TEXT} if is_text else ())
    if inner and inner[0].word == "select":
        return operand(inner, 1)
    starts = [0, *(at + 1 for at, token in enumerate(inner) if token.word in (",", "values"))]
    return frozenset().union(*(operand(inner, at) for at in starts))


def operand(group: Sequence[Token], at: int) -> frozenset[str]:
    """Return what the token at this position yields, unless it is only a part of an expression."""
    return group[at].yields if is_whole(group, at) else frozenset()


def is_whole(group: Sequence[Token], at: int) -> bool:
    """Return whether this position has a token, and no arithmetic operator is next to it."""
    is_part = any(token.word in ARITHMETIC for token in group[max(at - 1, 0) : at + 2])
    return 0 <= at < len(group) and not is_part
