"""Finds the stored column that a name in a statement stands for, through aliases, subqueries and WITH.

SQLite reports which columns a statement reads, but not where. That matters: in
`SELECT CAST(key AS INTEGER) AS key FROM t WHERE key > 5`, the condition compares the stored text, but around
that SELECT, `key` is the number. All names are *folded*.
"""

import dataclasses
from collections import ChainMap
from collections.abc import Collection, Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple

from neumann.storage.query import grammar, syntax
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

JSON_COLUMNS = frozenset({"key", "value", "type", "atom", "id", "parent", "fullkey", "path"})
_LATER_CLAUSES = frozenset({"where", "group", "having", "window", "order", "limit"})
_COMPOUNDS = frozenset({"union", "intersect", "except"})
_JOIN_WORDS = frozenset({"natural", "left", "right", "full", "outer", "inner", "cross"})
_ENDS_OF_RESULT = frozenset({",", ")", ";", "", "from", *_COMPOUNDS, *_LATER_CLAUSES})
_ENDS_OF_SOURCE = frozenset({"join", "on", "using", "not", "indexed", *_JOIN_WORDS, *_ENDS_OF_RESULT})
_ENDS_OF_SORT_TERM = frozenset({",", ")", ";", "", "asc", "desc", "nulls", "limit"})
_WITH_DEPTH_MAX = 100
"""Deeper WITHs share their names. Otherwise a statement of nothing else would take quadratic memory."""


class Mention(NamedTuple):
    """A word that may name a column.

    Attributes:
        qualifier: The table before the dot, or "".
        function: The function of which it is the only argument, or "".
        end: The offset in the statement at which the word ends.
        is_sort_term: Whether it is a whole term in the ORDER BY of its SELECT.
        is_operand: Whether SQLite looks it up. Otherwise it is a keyword or a new alias, or is in USING.
        clause: The first word of the clause of `select` that contains it. An ON belongs to "from", and the
            names that WITH lists belong to none.
        is_aggregated: Whether it is inside a call of an aggregate function in `select`.
    """

    select: Select
    qualifier: str
    name: str
    function: str
    start: int
    end: int
    is_sort_term: bool = False
    is_operand: bool = False
    clause: str = ""
    is_aggregated: bool = False


@dataclasses.dataclass(eq=False)
class Source:
    """One item of a FROM.

    Attributes:
        name: What qualifies its columns: its alias, or else its own name.
        target: A stored table, a query, or json_each.
        join: The keywords before its JOIN, such as "natural" and "left".
        using: The columns in its USING.
    """

    name: str
    target: str | Query | JsonItems
    join: Collection[str]
    using: Sequence[str] = ()


@dataclasses.dataclass(eq=False)
class Select:
    """One SELECT, or a VALUES.

    Attributes:
        outer: The SELECT around it, whose columns it can use too.
        results: The name of each result column, with the mention if it only repeats a column.
        clauses: The first word of each of its clauses.
        has_aggregate: Whether it calls an aggregate function, not counting its subqueries.
        has_nested_join: Whether its FROM has joins in parentheses, whose tables are among `sources` too.
    """

    outer: Select | None
    query: Query
    sources: list[Source] = dataclasses.field(default_factory=list)
    results: list[tuple[str, Mention | Computed]] = dataclasses.field(default_factory=list)
    clauses: set[str] = dataclasses.field(default_factory=set)
    has_aggregate: bool = False
    has_nested_join: bool = False


class Place(NamedTuple):
    """Where a query is used: in a clause of a SELECT, or with `is_source` as an item of its FROM."""

    select: Select
    clause: str
    is_source: bool = False


@dataclasses.dataclass(eq=False)
class Query:
    """The statement or a subquery. Its first SELECT decides its columns, unless WITH lists other `names`.

    Attributes:
        selects: One, or the parts of a compound such as UNION.
        places: Where it is used. A query of WITH can have any number of them.
    """

    selects: list[Select] = dataclasses.field(default_factory=list)
    names: Sequence[str] = ()
    places: list[Place] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class _ScopeGroup:
    """The statement, or a pair of parentheses in it, as far as it has been read.

    Attributes:
        clause: The clause that has begun inside these parentheses, such as the ORDER BY of a window.
        select_clause: The clause of `select`, which may have begun outside of them.
        is_source: Whether the parentheses stand for a table in FROM.
        is_aggregated: Whether they are in a call of an aggregate function.
        place: Where their query is used, if they have one. For a query of WITH, that is not known yet.
        join: The keywords before the JOIN of the next source.
        item_start: The position of the first word of the current result column.
        defined: The query that WITH is defining.
        named_queries: The queries of WITH that are visible here, by name.
    """

    outer: Select | None
    select: Select
    query: Query
    clause: str = ""
    select_clause: str = ""
    is_source: bool = False
    is_aggregated: bool = False
    place: Place | None = None
    join: set[str] = dataclasses.field(default_factory=set)
    item_start: int = 0
    defined: Query = dataclasses.field(default_factory=Query)
    named_queries: ChainMap[str, Query] = dataclasses.field(default_factory=ChainMap)


class Scopes:
    """The `selects` and `mentions` in one statement. `columns` has the columns of each stored table."""

    def __init__(self, sql: str, columns: Mapping[str, Collection[str]]) -> None:
        self.selects: list[Select] = []
        self.mentions: list[Mention] = []
        self._columns = columns
        self._ends = [end for _, end in words_of(sql)]
        # The padding makes bounds checks needless, also for a negative position.
        self._words = [*(word for word, _ in words_of(sql)), *[""] * 5]
        self._closings, _ = syntax.match_parentheses(self._words)
        self._operands = grammar.operands(self._words)
        self._resolved: dict[tuple[Select, str, str], set[Origin]] = {}
        self._uses: list[tuple[str, Mapping[str, Query], Place, Source | None]] = []
        """Each name of a table, with the queries of WITH that it may mean, its place and its source."""

        query = Query()
        groups = [_ScopeGroup(None, Select(None, query), query)]
        for at in range(len(self._ends)):
            self._read_word(at, groups)

        # A query of WITH may use a later one, so the names are looked up last.
        for name, named_queries, place, source in self._uses:
            if name in named_queries:
                named_queries[name].places.append(place)
                if source:
                    source.target = named_queries[name]

    def table_names(self) -> list[str]:
        """Return the names in all FROMs that mean stored tables, each once."""
        targets = (source.target for select in self.selects for source in select.sources)
        return [*dict.fromkeys(target for target in targets if isinstance(target, str) and target)]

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
        begins_source = begins_source and self._words[at - 2] != "distinct"  # IS DISTINCT FROM

        if word == "(":
            groups.append(self._open_group(at, group, is_source=begins_source))
        elif word == ")" and len(groups) > 1:
            groups.pop()
            self._close_group(at, group, groups[-1])
        elif word in ("select", "values"):
            self._begin_select(at, group)
        elif self._begins_clause(at):
            self._begin_clause(word, group)
        elif group.clause == "with" and before in ("with", "recursive", ","):
            group.defined = group.named_queries[grammar.name_or_text(word)] = Query()
        elif begins_source:
            self._add_source(at, group)
        elif group.clause == "from" and word == "join":
            earlier = reversed(self._words[max(at - 3, 0) : at])
            group.join = {*takewhile(_JOIN_WORDS.__contains__, earlier)}
        elif group.clause == "from" and word == "using" and group.select.sources:
            group.select.sources[-1].using = self._names_in_parentheses(at + 1)
        elif name_of(word) and after not in (".", "(") and before != "as":
            self.mentions.append(self._mention_at(at, group))
            if before == "in":
                place = Place(group.select, group.select_clause)
                self._uses.append((name_of(word), group.named_queries, place, None))

        group = groups[-1]
        ends_result = after in _ENDS_OF_RESULT and word != "distinct" and at + 1 not in self._operands
        if group.clause == "select" and ends_result and group.item_start <= at:
            group.select.results.append(self._result_column(group.item_start, at, group))
            group.item_start = at + 2

    def _begins_clause(self, at: int) -> bool:
        before, word = self._words[at - 1], self._words[at]
        if word == "from":
            return before != "distinct"
        return (word == "with" or word in _LATER_CLAUSES or word in _COMPOUNDS) and at not in self._operands

    def _begin_select(self, at: int, group: _ScopeGroup) -> None:
        if group.place and not group.query.selects:
            group.query.places.append(group.place)
        group.select = Select(group.outer, group.query)
        group.query.selects.append(group.select)
        self.selects.append(group.select)

        group.is_aggregated = False
        group.item_start = at + 1 + (self._words[at + 1] in ("distinct", "all"))
        self._begin_clause(self._words[at], group)

    def _begin_clause(self, word: str, group: _ScopeGroup) -> None:
        group.clause = word
        if word == "with":
            if len(group.named_queries.maps) < _WITH_DEPTH_MAX:
                group.named_queries = group.named_queries.new_child()
        elif group.query.selects:  # The ORDER BY of a window is in a group without a SELECT.
            group.select_clause = word
            group.select.clauses.add(word)

    def _open_group(self, at: int, group: _ScopeGroup, *, is_source: bool) -> _ScopeGroup:
        """Return the group that the parenthesis at this position opens inside of `group`."""
        inner = _ScopeGroup(
            group.select,
            group.select,
            Query(),
            clause="from" if is_source else "",
            select_clause=group.select_clause,
            is_source=is_source,
            is_aggregated=group.is_aggregated,
            place=Place(group.select, group.select_clause, is_source),
            named_queries=group.named_queries,
        )
        if group.clause == "with" and self._words[at - 1] in ("as", "materialized"):
            inner.query = group.defined
            inner.place = None
        elif group.clause == "with":
            group.defined.names = self._names_in_parentheses(at)
            inner.select_clause = ""
        elif grammar.opens_aggregate(self._words, at, self._closings):
            inner.is_aggregated = group.select.has_aggregate = True
        return inner

    def _close_group(self, at: int, group: _ScopeGroup, outer: _ScopeGroup) -> None:
        if group.is_source and group.query.selects:
            outer.select.sources.append(Source(self._alias_after(at), group.query, outer.join))
        elif group.is_source:
            outer.select.has_nested_join = True
        else:
            return
        outer.join = set()

    def _add_source(self, at: int, group: _ScopeGroup) -> None:
        """Add the table, or the query of a WITH, whose name begins at this position."""
        has_schema = self._words[at + 1] == "."  # as in main.orders
        at += 2 * has_schema
        name = grammar.name_or_text(self._words[at])
        if self._words[at + 1] == "(":
            closing = self._closing(at + 1)
            items = JsonItems(self._ends[at], self._ends[min(closing, len(self._ends) - 1)])
            source = Source(self._alias_after(closing) or name, items, group.join)
        else:
            source = Source(self._alias_after(at) or name, name, group.join)
            if not has_schema:
                place = Place(group.select, "from", is_source=True)
                self._uses.append((name, group.named_queries, place, source))
        group.select.sources.append(source)
        group.join = set()

    def _closing(self, at: int) -> int:
        """Return the position of the parenthesis that closes the one at this position."""
        return self._closings.get(at, len(self._ends))

    def _names_in_parentheses(self, at: int) -> list[str]:
        """Return the list of names that the parenthesis at this position opens."""
        last = at + 1
        while self._words[last + 1] == ",":
            last += 2
        return [*map(grammar.name_or_text, self._words[at + 1 : last + 1 : 2])]

    def _alias_after(self, at: int) -> str:
        """Return the alias that follows a source, or ""."""
        if self._words[at + 1] == "as":
            return grammar.name_or_text(self._words[at + 2])
        return "" if self._words[at + 1] in _ENDS_OF_SOURCE else grammar.name_or_text(self._words[at + 1])

    def _mention_at(self, at: int, group: _ScopeGroup) -> Mention:
        words = self._words
        qualifier = grammar.name_or_text(words[at - 2]) if words[at - 1] == "." else ""

        opening = at - (3 if qualifier else 1)
        opening -= words[opening] == "distinct"
        function = words[opening - 1] if (words[opening], words[at + 1]) == ("(", ")") else ""

        # The ORDER BY of a window is in a group without a SELECT.
        is_in_order = group.clause == "order" and group.query.selects == [group.select]
        end = self._ends[at]
        return Mention(
            group.select,
            qualifier,
            name_of(words[at]),
            function,
            end - len(words[at]),
            end,
            is_sort_term=is_in_order and words[at - 1] in ("by", ",") and words[at + 1] in _ENDS_OF_SORT_TERM,
            is_operand=at in self._operands,
            clause=group.select_clause,
            is_aggregated=group.is_aggregated,
        )

    def _result_column(self, first: int, last: int, group: _ScopeGroup) -> tuple[str, Mention | Computed]:
        """Return an item of `Select.results` for the words between these positions."""
        words = self._words
        if words[last] == "*":
            return "*", self._mention_at(last, group)

        alias = ""
        expression_end = last
        if first < last and grammar.is_alias(words, first, last, self._operands, self._closings):
            alias = grammar.name_or_text(words[last])
            expression_end = last - 1 - (words[last - 1] == "as")

        column_at = grammar.only_column(words, first, expression_end, self._operands)
        if column_at is None:
            return alias, Computed(self._ends[first - 1], self._ends[last])
        return alias or name_of(words[column_at]), self._mention_at(column_at, group)

    # --- resolving names -----------------------------------------------------------------------------

    def _resolve(self, select: Select, qualifier: str, name: str) -> set[Origin]:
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

    def _in_sources(self, select: Select, qualifier: str, name: str) -> set[Origin]:
        origins: set[Origin] = set()
        for source in {source.target for source in select.sources if qualifier in ("", source.name)}:
            if isinstance(source, Query):
                origins |= self._in_query(source, name)
            elif isinstance(source, JsonItems):
                if name in JSON_COLUMNS:
                    origins.add(source)
            elif name in self._columns.get(source, ()):
                origins.add((source, name))
        return origins

    def _in_query(self, query: Query, name: str) -> set[Origin]:
        if not query.selects:
            return set()
        results = query.selects[0].results
        if len(query.names) == len(results):
            results = [(listed, mention) for listed, (_, mention) in zip(query.names, results, strict=True)]
        return self._in_results(query.selects[0], results, name)

    def _in_results(
        self, select: Select, results: Sequence[tuple[str, Mention | Computed]], name: str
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
