"""Finds the stored column that a name in a statement stands for, through aliases, subqueries and WITH.

SQLite reports which columns a statement reads, but not where. That matters: in
`SELECT CAST(key AS INTEGER) AS key FROM t WHERE key > 5`, the condition compares the stored text, but around
that SELECT, `key` is the number. All names are *folded*.
"""

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from neumann.storage.query.spelling import name_of, words_of


class JsonItems(NamedTuple):
    """A call of json_each or json_tree, whose arguments are between these offsets in the statement."""

    start: int
    end: int


class Computed(NamedTuple):
    """An expression, such as a result column, whose words are between these offsets in the statement."""

    start: int
    end: int


Column = tuple[str, str]
"""A stored table and its column."""
Origin = Column | JsonItems | Computed

_JSON_COLUMNS = frozenset({"key", "value", "type", "atom", "id", "parent", "fullkey", "path"})
_LATER_CLAUSES = frozenset({"where", "group", "having", "window", "order", "limit"})
_ENDS_OF_SORT_TERM = frozenset({",", ")", ";", "", "asc", "desc", "nulls", "limit"})
_OPERATORS = frozenset("+-*/%|&<>=~.")


class Mention(NamedTuple):
    """A word that may name a column.

    Attributes:
        qualifier: The table before the dot, or "".
        function: The function of which it is the only argument, or "".
        end: The offset in the statement at which the word ends.
        is_sort_term: Whether it is a whole term in the ORDER BY of its SELECT.
    """

    select: _Select
    qualifier: str
    name: str
    function: str
    start: int
    end: int
    is_sort_term: bool = False


@dataclasses.dataclass(eq=False)
class _Select:
    """One SELECT.

    Attributes:
        outer: The SELECT around it, whose columns it can use too.
        sources: What its FROM reads, each with its alias: a stored table, a query, or json_each.
        results: The name of each result column, with the mention if it only repeats a column.
    """

    outer: _Select | None
    sources: list[tuple[str, str | _Query | JsonItems]] = dataclasses.field(default_factory=list)
    results: list[tuple[str, Mention | Computed]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(eq=False)
class _Query:
    """A subquery. Its first SELECT decides its columns, unless WITH lists other `names` for them."""

    first: _Select | None = None
    names: Sequence[str] = ()


@dataclasses.dataclass
class _ScopeGroup:
    """The statement, or a pair of parentheses in it, as far as it has been read.

    Attributes:
        is_source: Whether the parentheses stand for a table in FROM.
        item_start: The position of the first word of the current result column.
        defined: The query that WITH is defining.
    """

    outer: _Select | None
    select: _Select
    clause: str = ""
    query: _Query = dataclasses.field(default_factory=_Query)
    is_source: bool = False
    item_start: int = 0
    defined: _Query = dataclasses.field(default_factory=_Query)


class Scopes:
    """The `mentions` in one statement. `columns` has the columns of each stored table that it reads."""

    def __init__(self, sql: str, columns: Mapping[str, Collection[str]]) -> None:
        self.mentions: list[Mention] = []
        self._columns = columns
        self._ends = [end for _, end in words_of(sql)]
        # The padding makes bounds checks needless, also for a negative position.
        self._words = [*(word for word, _ in words_of(sql)), *[""] * 5]
        self._named_queries: dict[str, _Query] = {}
        self._resolved: dict[tuple[_Select, str, str], set[Origin]] = {}

        groups = [_ScopeGroup(None, _Select(None))]
        for at in range(len(self._ends)):
            self._read_word(at, groups)

    def origins(self, mention: Mention) -> set[Origin]:
        """Return what a mention stands for, or an empty set if that is not known."""
        if mention.is_sort_term:  # Only there does an alias win over a column of the same name.
            named = (item for shown, item in mention.select.results if shown in (mention.name, "*"))
            if isinstance(first := next(named, None), Computed):
                return {first}

        try:
            return self._resolve(mention.select, mention.qualifier, mention.name)
        except RecursionError:  # WITH can chain any number of queries.
            return set()

    # --- reading the statement -----------------------------------------------------------------------

    def _read_word(self, at: int, groups: list[_ScopeGroup]) -> None:
        before, word, after = self._words[at - 1], self._words[at], self._words[at + 1]
        group = groups[-1]
        begins_source = group.clause == "from" and before in ("from", "join", ",", "(")

        if word == "(":
            inner = _ScopeGroup(group.select, group.select, "from" if begins_source else "")
            inner.is_source = begins_source
            if group.clause == "with" and before in ("as", "materialized"):
                inner.query = group.defined
            elif group.clause == "with":
                group.defined.names = [*map(name_of, self._words[at + 1 : self._closing(at) : 2])]
            groups.append(inner)
        elif word == ")" and len(groups) > 1:
            groups.pop()
            if group.is_source and group.query.first:
                groups[-1].select.sources.append((self._alias_after(at), group.query))
        elif word in ("select", "values"):
            group.select = _Select(group.outer)
            group.query.first = group.query.first or group.select
            group.clause = word
            group.item_start = at + 1 + (after in ("distinct", "all"))
        elif word == "with" or word in _LATER_CLAUSES or (word == "from" and before != "distinct"):
            group.clause = word
        elif group.clause == "with" and before in ("with", "recursive", ","):
            group.defined = self._named_queries[name_of(word)] = _Query()
        elif begins_source:
            self._add_source(at, group.select)
        elif name_of(word) and after not in (".", "(") and before != "as":
            # The ORDER BY of a window is in a group without a SELECT.
            is_in_order = group.clause == "order" and group.select is group.query.first
            is_sort_term = is_in_order and before in ("by", ",") and after in _ENDS_OF_SORT_TERM
            self.mentions.append(self._mention_at(at, group.select)._replace(is_sort_term=is_sort_term))

        group = groups[-1]
        if group.clause == "select" and after in (",", "from", ")", "union") and word != "distinct":
            group.select.results.append(self._result_column(group.item_start, at, group.select))
            group.item_start = at + 2

    def _add_source(self, at: int, select: _Select) -> None:
        """Add the table, or the query of a WITH, whose name begins at this position."""
        at += 2 * (self._words[at + 1] == ".")  # as in main.orders
        name = name_of(self._words[at])
        if self._words[at + 1] == "(":
            closing = self._closing(at + 1)
            items = JsonItems(self._ends[at], self._ends[min(closing, len(self._ends) - 1)])
            select.sources += [(name, items), (self._alias_after(closing), items)]
        else:
            source = self._named_queries.get(name, name)
            select.sources += [(name, source), (self._alias_after(at), source)]

    def _closing(self, at: int) -> int:
        """Return the position of the parenthesis that closes the one at this position."""
        depth = 1
        while depth and at < len(self._ends):
            at += 1
            depth += (self._words[at] == "(") - (self._words[at] == ")")
        return at

    def _alias_after(self, at: int) -> str:
        """Return the alias that follows a source. Without one, this is a keyword, which qualifies nothing."""
        return name_of(self._words[at + 2 if self._words[at + 1] == "as" else at + 1])

    def _mention_at(self, at: int, select: _Select) -> Mention:
        words = self._words
        qualifier = name_of(words[at - 2]) if words[at - 1] == "." else ""

        opening = at - (3 if qualifier else 1)
        opening -= words[opening] == "distinct"
        function = words[opening - 1] if (words[opening], words[at + 1]) == ("(", ")") else ""

        end = self._ends[at]
        return Mention(select, qualifier, name_of(words[at]), function, end - len(words[at]), end)

    def _result_column(self, first: int, last: int, select: _Select) -> tuple[str, Mention | Computed]:
        """Return an item of `_Select.results` for the words between these positions."""
        words = self._words
        if words[last] == "*":
            return "*", self._mention_at(last, select)

        column_at = first + 2 * (words[first + 1] == ".")
        rest = words[column_at + 1 : last + 1]
        if name_of(words[column_at]) and (len(rest) < 2 or rest == ["as", words[last]]):
            return name_of(words[last]), self._mention_at(column_at, select)

        has_alias = words[last - 1] not in _OPERATORS
        return name_of(words[last]) if has_alias else "", Computed(self._ends[first - 1], self._ends[last])

    # --- resolving names -----------------------------------------------------------------------------

    def _resolve(self, select: _Select, qualifier: str, name: str) -> set[Origin]:
        """Look for a name as SQLite does: in FROM, then among the aliases, and then in the outer SELECT."""
        if (select, qualifier, name) in self._resolved:
            return self._resolved[select, qualifier, name]
        self._resolved[select, qualifier, name] = set()  # This ends the search in a query that names itself.

        origins = self._in_sources(select, qualifier, name)
        if not origins and not qualifier:
            origins = self._in_results(select, select.results, name)
        if not origins and select.outer:
            origins = self._resolve(select.outer, qualifier, name)
        self._resolved[select, qualifier, name] = origins
        return origins

    def _in_sources(self, select: _Select, qualifier: str, name: str) -> set[Origin]:
        origins: set[Origin] = set()
        for source in {source for alias, source in select.sources if qualifier in ("", alias)}:
            if isinstance(source, _Query):
                origins |= self._in_query(source, name)
            elif isinstance(source, JsonItems):
                if name in _JSON_COLUMNS:
                    origins.add(source)
            elif name in self._columns.get(source, ()):
                origins.add((source, name))
        return origins

    def _in_query(self, query: _Query, name: str) -> set[Origin]:
        if query.first is None:
            return set()
        results = query.first.results
        if len(query.names) == len(results):
            results = [(listed, mention) for listed, (_, mention) in zip(query.names, results, strict=True)]
        return self._in_results(query.first, results, name)

    def _in_results(
        self, select: _Select, results: Sequence[tuple[str, Mention | Computed]], name: str
    ) -> set[Origin]:
        """Return the origins of the first of these result columns that has this name."""
        for shown, item in results:
            if isinstance(item, Computed):
                if shown == name:
                    return {item}
            elif shown == name:
                return self._resolve(select, item.qualifier, item.name)
            elif shown == "*" and (origins := self._resolve(select, item.qualifier, name)):
                return origins
        return set()
