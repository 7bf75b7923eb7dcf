"""Makes the times inside a model's nested values compare as instants, as its other times do (instants.py).

A nested value is JSON text, and what SQLite extracts from it has no collation. So `collate` inserts one
wherever a statement extracts a time: at a JSON path that has its *label*, which is the name of the innermost
field around it, and at the items of a list of times. The result of a function gets its argument's collation,
and so does whatever is extracted from that result.
"""

import dataclasses
import re
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import pairwise

from neumann.errors import BadInput
from neumann.storage.query.columns import fold, fold_of
from neumann.storage.query.instants import COLLATE
from neumann.storage.query.modeled import NESTED_TIME, ModeledFields
from neumann.storage.query.scopes import Column, Computed, JsonItems, Mention, Origin, Scopes
from neumann.storage.query.spelling import name_of, names_in, words_of
from neumann.storage.query.usage import Bindings

_EXTRACTING = ("json_extract", "jsonb_extract")
_ITERATING = ("json_each", "json_tree")
_ITEM_COLUMNS = ("value", "atom")
_NAME_COLUMNS = ("key", "fullkey", "path")
_PARAMETER_SIGNS = ("?", ":", "@", "$")
_CONSTANT_SIGNS = ("'", *_PARAMETER_SIGNS)
_COMPARING = frozenset({"<", ">", "=", "is", "between"})
_BEFORE_A_CONDITION = frozenset(
    {"select", "where", "having", "on", "by", "and", "or", "when", "then", "else", ","}
)
_BEFORE_A_CRITERION = ("where", "having", "on", "by", "when")
_BEFORE_A_RESULT = ("select", "then", "else")
_BEFORE_AN_ITEM = _BEFORE_A_CONDITION | _COMPARING | {"distinct", "not", "case", "("}
_ITEM_HEADER = re.compile(
    r"""[\s(]*+(?:(?:\w++|"[^"]*+"|`[^`]*+`|\[[^]]*+])\s*+\.\s*+)?"""  # a qualifier
    rf"""["`\[]?(value|atom)["`\]]?{re.escape(COLLATE)}[\s)]*+""",
    re.IGNORECASE,
)

_Mentions = Sequence[tuple[Mention, set[Origin]]]
"""Each word that may name a column, with what it stands for."""


@dataclasses.dataclass
class _NestedTimeGroup:
    """The statement, a pair of parentheses or a CASE, as far as it has been read.

    Attributes:
        opener: The word before the parentheses, such as the name of a function, or "case".
        opening: The position of the opening parenthesis, or of CASE.
        is_path: Whether the current word is a part of a JSON path.
        start: The position at which the current condition, or other expression, begins.
        operator: The position of its comparison, or 0.
        has_collation: Whether it has spelled a COLLATE.
    """

    opener: str = ""
    opening: int = 0
    is_path: bool = False
    start: int = 0
    operator: int = 0
    has_collation: bool = False


def collate(sql: str, bindings: Bindings, modeled: ModeledFields) -> str:
    """Insert COLLATE wherever the statement extracts a nested time from a field that it names.

    Raises BadInput if that would override a collation which the statement gives to another value.
    """
    nested = [
        (fold(table), *name.rpartition(".")[::2])
        for table, fields in modeled.items()
        for name, field in fields.items()
        if field.kind == NESTED_TIME
    ]
    if not nested:
        return sql
    spelled = {*map(fold, names_in(sql))}
    labels = {fold(label) for _, field, label in nested if fold_of(field) in spelled}
    if not labels:
        return sql

    words = [*(word for word, _ in words_of(sql)), *[""] * 4]  # The padding makes bounds checks needless.
    ends = [end for _, end in words_of(sql)]
    values = bindings.values() if isinstance(bindings, Mapping) else bindings
    has_bound_label = any(isinstance(value, str) and _has_label(value, labels) for value in values)
    labeled = {
        end
        for word, end in zip(words, ends, strict=False)
        if (has_bound_label if word.startswith(_PARAMETER_SIGNS) else _has_label(word, labels))
    }
    holders = {(table, fold_of(field)) for table, field, _ in nested}
    item_ends: set[int] = set()
    if labeled and not spelled.isdisjoint(_ITERATING):
        item_ends = _ends_of_items(_mentions(sql, modeled), holders, labels, labeled)

    # Where neither the document nor the path has a label, the document may stand for one that has.
    derived: set[int] = set()
    if labeled and (extractions := [*_unlabeled_extractions(words, ends, labeled)]):
        lists = {(table, column) for table, column in holders if column in labels}
        carriers = _Carriers(_mentions(sql, modeled), lists, labeled, _criteria(words, ends))
        derived = {at for document, at in extractions if carriers.may_yield_times(document)}

    positions: list[int] = []
    groups = [_NestedTimeGroup()]
    for at, word in enumerate(words[: len(ends)]):
        group = groups[-1]
        if word == "collate":
            _give_way(words, group, positions)
        elif at in derived:
            positions.append(at)
        elif word.startswith(_CONSTANT_SIGNS):
            if ends[at] in labeled and (group.is_path or _follows_arrow(words, at)):
                positions.append(_last_of_parameter(words, at))
        elif _is_document(words, at, group.opener):
            if name_of(word) in labels:  # a field that is itself a list or a dict of times
                positions.append(at)
        elif ends[at] in item_ends and _is_compared_as_it_is(words, at, group.opener):
            positions.append(at)
        _follow(words, at, groups)
    offsets = [0, *(ends[at] for at in positions), len(sql)]
    return COLLATE.join(sql[start:end] for start, end in pairwise(offsets))


def header(text: str) -> str:
    """Return the header that a result column has without `collate`, which makes `i.value` an expression."""
    item = _ITEM_HEADER.fullmatch(text) if COLLATE in text else None
    return fold(item[1]) if item else text


def _follow(words: Sequence[str], at: int, groups: list[_NestedTimeGroup]) -> None:
    """Update the open groups for the word at this position."""
    word, group = words[at], groups[-1]
    if word in ("(", "case"):
        is_path = (group.is_path or _follows_arrow(words, at)) and words[at + 1] != "select"
        groups.append(_NestedTimeGroup(words[at - 1] if word == "(" else word, at, is_path, start=at + 1))
    elif len(groups) > 1 and (word == ")" or (word, group.opener) == ("end", "case")):
        groups.pop()
    elif word in _BEFORE_A_CONDITION:
        is_path = group.is_path or group.opener in _EXTRACTING
        groups[-1] = _NestedTimeGroup(group.opener, group.opening, is_path, start=at + 1)
    elif word in _COMPARING and not group.operator:
        is_arrow = _follows_arrow(words, at + 1)
        group.operator = 0 if is_arrow else at


def _give_way(words: Sequence[str], group: _NestedTimeGroup, positions: list[int]) -> None:
    """Keep the statement's own COLLATE in force. One that is inserted left of the comparison would win."""
    if group.operator and not group.has_collation:
        left = slice(bisect_left(positions, group.start), bisect_left(positions, group.operator))
        if any(word not in (")", "!") for at in positions[left] for word in words[at + 1 : group.operator]):
            raise BadInput(
                "a comparison has COLLATE on its right side, and uses a nested time on its left",
                remedy="move COLLATE to the end of the left side",
            )
        del positions[left]
    group.has_collation = True


def _mentions(sql: str, modeled: ModeledFields) -> _Mentions:
    scopes = Scopes(sql, {fold(table): {*map(fold_of, fields)} for table, fields in modeled.items()})
    return [(mention, scopes.origins(mention)) for mention in scopes.mentions]


def _unlabeled_extractions(
    words: Sequence[str], ends: Sequence[int], labeled: set[int]
) -> Iterator[tuple[Computed, int]]:
    """Yield each document from which something is extracted without a label, and the position for COLLATE.

    That is the end of a constant path, where the statement's own COLLATE still wins, or else of the document.
    """
    groups = [_NestedTimeGroup()]
    for at, end in enumerate(ends):
        inner, depth = groups[-1], len(groups)
        _follow(words, at, groups)
        if end in labeled or not _is_document(words, at, groups[-1].opener):
            continue

        path = at + (2 if words[at + 1] == "," else 3 + (words[at + 3] == ">"))
        is_constant = words[path].startswith(_CONSTANT_SIGNS) or words[path].isdecimal()
        if not is_constant or ends[path] not in labeled:
            start = ends[inner.opening] if len(groups) < depth else end - len(words[at])
            yield Computed(start, end), _last_of_parameter(words, path) if is_constant else at


def _criteria(words: Sequence[str], ends: Sequence[int]) -> dict[int, int]:
    """Map the end of each word to the offset of the innermost WHERE, ORDER BY or the like around it, or 0."""
    criteria = {}
    groups = [_NestedTimeGroup()]
    by_depth = {0: 0, 1: 0}
    for at, end in enumerate(ends):
        depth = len(groups)
        _follow(words, at, groups)
        if words[at] in _BEFORE_A_CRITERION:
            by_depth[depth] = end
        elif words[at] in _BEFORE_A_RESULT or len(groups) > depth:
            by_depth[len(groups)] = by_depth[len(groups) - 1]
        criteria[end] = by_depth[len(groups)]
    return criteria


class _Carriers:
    """The words that carry nested times: those with a label, and the aliases of expressions with such words.

    `lists` are the columns that are themselves lists or dicts of times, and `criteria` is from `_criteria`.
    """

    def __init__(
        self, mentions: _Mentions, lists: set[Column], labeled: set[int], criteria: Mapping[int, int]
    ) -> None:
        self._lists = lists
        self._criteria = criteria
        self._ends = sorted(labeled)

        # An alias can be used before its definition, so repeat this until it finds no more.
        while len(others := self._add(mentions)) < len(mentions):
            mentions = others

    def may_yield_times(self, origin: Origin) -> bool:
        """Return whether nested times get into a value. Those that only select or sort it do not."""
        if not isinstance(origin, Computed | JsonItems):
            return origin in self._lists
        inside = self._ends[bisect_right(self._ends, origin.start) : bisect_right(self._ends, origin.end)]
        return any(self._criteria[end] <= origin.start for end in inside)

    def _add(self, mentions: _Mentions) -> _Mentions:
        """Add the mentions that are known to carry times, and return the others."""
        others = []
        for mention, origins in mentions:
            if any(map(self.may_yield_times, origins)):
                insort(self._ends, mention.end)
            else:
                others.append((mention, origins))
        return others


def _ends_of_items(
    mentions: _Mentions, holders: set[Column], labels: set[str], labeled: set[int]
) -> set[int]:
    """Return the offsets after each `value` or `atom` of a json_each or json_tree that may yield times.

    `holders` are the columns with nested times, and `labeled` has the offset after each word with a label.
    Other items must stay as they are, because no key or index can be looked up in another collation.
    """
    selected_by_name = {
        origin for mention, origins in mentions if mention.name in _NAME_COLUMNS for origin in origins
    }

    @cache
    def may_yield_times(items: JsonItems) -> bool:
        read = {
            origin
            for mention, origins in mentions
            if items.start < mention.end < items.end
            for origin in origins
        }
        if any(isinstance(origin, Computed | JsonItems) for origin in read):
            return True
        names_label = items in selected_by_name or any(items.start < end < items.end for end in labeled)
        # A list of times is its own label, also where the statement has given it another name.
        return any(names_label or column in labels for _, column in holders & read)

    return {
        mention.end
        for mention, origins in mentions
        if mention.name in _ITEM_COLUMNS
        and any(isinstance(origin, JsonItems) and may_yield_times(origin) for origin in origins)
    }


def _has_label(word: str, labels: set[str]) -> bool:
    return not labels.isdisjoint(re.findall(r"\w+", fold(word)))


def _follows_arrow(words: Sequence[str], at: int) -> bool:
    """Return whether the words before this position are -> or ->>."""
    return (words[at - 3] + words[at - 2] + words[at - 1]).endswith(("->", "->>"))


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

    # It may only be listed as a name, as in WITH c(value, n) AS (...).
    while words[at + 1] == ",":
        at += 2
    return not (words[at + 1 : at + 3] == [")", "as"] and words[at + 3] in ("(", "not", "materialized"))
