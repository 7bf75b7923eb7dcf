"""Makes the times inside a model's nested values compare as instants, as its other times do (instants.py).

A nested value is JSON text, and what SQLite extracts from it has no collation. So `collate` inserts one
wherever a statement extracts a time: at a JSON path that has its *label*, which is the name of the innermost
field around it, and at the items of a list of times. The result of a function gets its argument's collation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import pairwise

from neumann.storage.query.columns import fold, fold_of
from neumann.storage.query.instants import COLLATE
from neumann.storage.query.modeled import NESTED_TIME, ModeledFields
from neumann.storage.query.scopes import COMPUTED, Scopes
from neumann.storage.query.spelling import name_of, names_in, words_of
from neumann.storage.query.usage import Bindings

_EXTRACTING = ("json_extract", "jsonb_extract")
_ITERATING = ("json_each", "json_tree")
_ITEM_COLUMNS = ("value", "atom")
_BEFORE_AN_ITEM = frozenset(
    {"select", "distinct", "where", "having", "on", "by", "and", "or", "not", "between", "is"}
    | {"case", "when", "then", "else", "<", ">", "=", "(", ","}
)
_ITEM_HEADER = re.compile(rf"""(?:\w+\.)?["`]?(value|atom)["`]?{re.escape(COLLATE)}""", re.IGNORECASE)


def collate(sql: str, bindings: Bindings, modeled: ModeledFields) -> str:
    """Insert COLLATE wherever the statement extracts a nested time from a field that it names."""
    nested = [
        name.rpartition(".")
        for fields in modeled.values()
        for name, field in fields.items()
        if field.kind == NESTED_TIME
    ]
    if not nested:
        return sql
    spelled = {*map(fold, names_in(sql))}
    labels = {fold(label) for field, _, label in nested if fold_of(field) in spelled}
    if not labels:
        return sql

    words = [*(word for word, _ in words_of(sql)), *[""] * 4]  # The padding makes bounds checks needless.
    ends = [end for _, end in words_of(sql)]
    values = bindings.values() if isinstance(bindings, Mapping) else bindings
    has_bound_label = any(isinstance(value, str) and _has_label(value, labels) for value in values)
    has_label = has_bound_label or any(_has_label(word, labels) for word in words)
    item_ends = _ends_of_items(sql, modeled) if has_label and not spelled.isdisjoint(_ITERATING) else set()

    offsets = []
    functions = [""]  # the word before each open parenthesis
    for at, word in enumerate(words[: len(ends)]):
        if word == "(":
            functions.append(words[at - 1])
        elif word == ")" and len(functions) > 1:
            functions.pop()
        elif _is_path(words, at, functions[-1]):
            is_parameter = word.startswith(("?", ":", "@", "$"))
            if has_bound_label if is_parameter else _has_label(word, labels):
                offsets.append(ends[_last_of_parameter(words, at)])
        elif _is_document(words, at, functions[-1]):
            if name_of(word) in labels:  # a field that is itself a list or a dict of times
                offsets.append(ends[at])
        elif ends[at] in item_ends and _is_compared_as_it_is(words, at, functions[-1]):
            offsets.append(ends[at])
    return COLLATE.join(sql[start:end] for start, end in pairwise([0, *offsets, len(sql)]))


def header(text: str) -> str:
    """Return the header that a result column has without `collate`, which makes `i.value` an expression."""
    item = _ITEM_HEADER.fullmatch(text) if text.endswith(COLLATE) else None
    return fold(item[1]) if item else text


def _ends_of_items(sql: str, modeled: ModeledFields) -> set[int]:
    """Return the offsets after each `value` or `atom` that is not a column of a stored table."""
    scopes = Scopes(sql, {fold(table): {*map(fold_of, fields)} for table, fields in modeled.items()})
    items = (mention for mention in scopes.mentions if mention.name in _ITEM_COLUMNS)
    return {item.end for item in items if scopes.origins(item) == {COMPUTED}}


def _has_label(word: str, labels: set[str]) -> bool:
    return not labels.isdisjoint(re.findall(r"\w+", fold(word)))


def _is_path(words: Sequence[str], at: int, function: str) -> bool:
    """Return whether a word is a text or a parameter that is the path of ->, ->> or json_extract."""
    if not words[at].startswith(("'", "?", ":", "@", "$")):
        return False
    signs = words[at - 3] + words[at - 2] + words[at - 1]
    return signs.endswith(("->", "->>")) or (function in _EXTRACTING and words[at - 1] == ",")


def _last_of_parameter(words: Sequence[str], at: int) -> int:
    """Return the position of the last word of a constant. Each digit of ?12 is a word."""
    while words[at + 1].isdecimal():
        at += 1
    return at


def _is_document(words: Sequence[str], at: int, function: str) -> bool:
    """Return whether something is extracted from this word."""
    return (words[at + 1], words[at + 2]) == ("-", ">") or (function in _EXTRACTING and words[at + 1] == ",")


def _is_compared_as_it_is(words: Sequence[str], at: int, function: str) -> bool:
    """Return whether the column of json_each at this position is an operand that can take the collation."""
    before = words[at - 3] if words[at - 1] == "." else words[at - 1]
    if before not in _BEFORE_AN_ITEM or function in ("using", *_ITERATING):
        return False

    # In `value = 'a' COLLATE NOCASE`, an inserted collation would replace that of the statement.
    if "collate" in words[at + 1 : at + 5]:
        return False

    # It may only be listed as a name, as in WITH c(value, n) AS (...).
    while words[at + 1] == ",":
        at += 2
    return not (words[at + 1 : at + 3] == [")", "as"] and words[at + 3] in ("(", "not", "materialized"))
