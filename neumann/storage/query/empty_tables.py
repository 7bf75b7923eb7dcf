"""Gives an empty table without a model the fields that a statement asks of it.

Such a table is *blank*: the reader has opened it, so it exists, but no row shows its fields. SQLite looks for
a name in the FROM of its own SELECT, then among that SELECT's aliases, and then further out. A name that
reaches a blank table on this way becomes its field, unless another table of the same FROM has it.

The name may also have a *rival*: an alias or a column further on, which it would mean if the blank table
lacked the field. That does no harm where SQLite evaluates the name for no row, as in
`NOT IN (SELECT user FROM bans)`. The same holds inside an aggregate: `(SELECT sum(amount) FROM refunds)` is
taken to sum refunds, even if the outer table has `amount`. Any other name with a rival is refused.

`*` and NATURAL JOIN depend on all fields, so they are refused where an unknown field could change the result.
All names are *folded*.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from neumann.errors import BadInput
from neumann.storage.query.columns import FIXED, Interrupt, fold, quoted
from neumann.storage.query.scopes import (
    JSON_COLUMNS,
    Computed,
    JsonItems,
    Mention,
    Place,
    Query,
    Scopes,
    Select,
    Source,
)
from neumann.storage.query.spelling import names_in

_CLAUSES_FOR_EACH_ROW = ("from", "where", "group")
"""These are evaluated only for the rows that a SELECT reads, even if it returns a row of aggregates."""


class _Blank(NamedTuple):
    """A blank table, and the source that shows its fields, directly or through a `*`."""

    table: str
    source: Source


class _Match(NamedTuple):
    """A SELECT in which a name can be found: in one of the `blanks`, or certainly if there are none."""

    place: Place
    blanks: Sequence[_Blank]


def asked_fields(
    sql: str,
    scopes: Scopes,
    blank_tables: Collection[str],
    has_column: Callable[[str, str], bool],
    check: Interrupt,
) -> dict[str, list[str]]:
    """Return the further fields of each blank table, as the statement spells them.

    `has_column(table, name)` tells whether any table is known to have a column. Raises BadInput if the result
    could depend on fields that are not known.
    """
    try:
        fields = _Resolver(scopes, blank_tables, has_column, check).resolve()
    except RecursionError:  # WITH can chain any number of queries.
        raise BadInput(
            "the statement is nested too deeply to find the fields of an empty table",
            remedy="open that table with a model",
        ) from None

    spellings: dict[str, str] = {}
    for name in names_in(sql):
        spellings.setdefault(fold(name), name)
    return {table: [spellings.get(name, name) for name in names] for table, names in fields.items()}


class _Resolver:
    """Assigns the names in one statement to its blank tables."""

    def __init__(
        self,
        scopes: Scopes,
        blank_tables: Collection[str],
        has_column: Callable[[str, str], bool],
        check: Interrupt,
    ) -> None:
        self._scopes = scopes
        self._has_column = has_column
        self._check = check
        self._fields: dict[str, dict[str, None]] = {table: {} for table in blank_tables}  # ordered sets

        self._aggregating = {select for select in scopes.selects if select.has_aggregate}
        # These remember the answers for each query. A first entry also ends the search in a recursive one.
        self._has_no_rows: dict[Query, bool] = {}
        self._shown_blanks: dict[Query, list[str]] = {}
        self._shows: dict[tuple[Query, str], bool] = {}

    def resolve(self) -> dict[str, dict[str, None]]:
        """Return the fields of each blank table, or raise BadInput."""
        mentions = [mention for mention in self._scopes.mentions if _is_looked_up(mention)]
        self._find_outer_aggregates(mentions)

        asked = [
            (mention, match)
            for mention in mentions
            for match in self._matches([Place(mention.select, mention.clause)], mention)
            if match.blanks
        ]

        # The search for a rival may scan a table, so it is made only for the names where one could matter.
        contested = [
            (mention, match)
            for mention, match in asked
            if not self._is_never_evaluated(mention, match.place) and self._has_rival(mention, match.place)
        ]
        contested_names = {mention.name for mention, _ in contested}

        # A mention that can mean only one table settles the other mentions of that name.
        for mention, match in asked:
            is_of_interest = mention.qualifier or mention.name in contested_names
            if is_of_interest and len(match.blanks) == 1 and not self._has_rival(mention, match.place):
                self._assign(mention.name, match.blanks)
        for select in self._scopes.selects:
            self._check_stars(select)
            self._check_natural_joins(select)
            self._assign_using(select)

        for mention, match in contested:
            if not self._is_assigned(mention.name, match.blanks):
                raise _ambiguous(mention.name, match.blanks[0])

        # The mentions with a choice of tables come last, so that no two tables get their field needlessly.
        for mention, match in sorted(asked, key=lambda pair: len(pair[1].blanks)):
            self._assign(mention.name, match.blanks)
        return self._fields

    def _is_assigned(self, name: str, blanks: Sequence[_Blank]) -> bool:
        return any(name in self._fields[blank.table] for blank in blanks)

    def _assign(self, name: str, blanks: Sequence[_Blank]) -> None:
        """Give the field to one of these tables. It is NULL in each of them, so the choice is free."""
        if not self._is_assigned(name, blanks):
            self._fields[blanks[0].table][name] = None

    # --- looking for a name ---------------------------------------------------------------------------

    def _matches(self, places: Iterable[Place], mention: Mention) -> Iterator[_Match]:
        """Yield the nearest match on each way outwards. A query of WITH has one way for each of its uses."""
        pending = list(places)
        seen = set(pending)
        while pending:
            self._check()
            place = pending.pop()
            # An item of FROM sees neither the other items, nor the aliases of their SELECT.
            if not place.is_source and (match := self._match_in(place, mention)):
                yield match
            else:
                further = [outer for outer in place.select.query.places if outer not in seen]
                seen.update(further)
                pending += further

    def _match_in(self, place: Place, mention: Mention) -> _Match | None:
        sources = [source for source in place.select.sources if mention.qualifier in ("", source.name)]
        if any(self._source_has(source, mention.name) for source in sources):
            return _Match(place, ())
        if blanks := self._blanks_of(sources):
            return _Match(place, blanks)
        return _Match(place, ()) if _is_alias(mention, place) else None

    def _has_rival(self, mention: Mention, place: Place) -> bool:
        """Return whether the name would be found elsewhere, if the blank tables at this place lacked it."""
        if mention.qualifier:
            return False
        return _is_alias(mention, place) or any(self._matches(place.select.query.places, mention))

    def _source_has(self, source: Source, name: str) -> bool:
        """Return whether a source has this column, without any field that the statement asks for."""
        if isinstance(source.target, JsonItems):
            return name in JSON_COLUMNS
        if isinstance(source.target, str):
            return name in FIXED or self._has_column(source.target, name)

        query = source.target
        if (query, name) not in self._shows:
            self._shows[query, name] = False
            self._shows[query, name] = self._query_shows(query, name)
        return self._shows[query, name]

    def _query_shows(self, query: Query, name: str) -> bool:
        if query.names or not query.selects:
            return name in query.names
        first = query.selects[0]
        if "values" in first.clauses:
            return bool(re.fullmatch(r"column\d+", name))
        is_listed = any(shown == name for shown, _ in first.results)
        return is_listed or any(self._source_has(source, name) for source in _under_stars(first))

    def _blanks_of(self, sources: Iterable[Source]) -> list[_Blank]:
        """Return the blank tables whose fields these sources show."""
        return [_Blank(table, source) for source in sources for table in self._blanks_shown_by(source.target)]

    def _blanks_shown_by(self, target: str | Query | JsonItems) -> list[str]:
        if not isinstance(target, Query):
            return [target] if isinstance(target, str) and target in self._fields else []

        if target not in self._shown_blanks:
            self._shown_blanks[target] = []
            sources = [source for first in target.selects[:1] for source in _under_stars(first)]
            self._shown_blanks[target] = [*dict.fromkeys(blank.table for blank in self._blanks_of(sources))]
        return self._shown_blanks[target]

    # --- which SELECTs have no rows -------------------------------------------------------------------

    def _find_outer_aggregates(self, mentions: Sequence[Mention]) -> None:
        """Note each SELECT whose column a subquery aggregates, because SQLite may aggregate it out there."""
        for mention in mentions:
            if mention.is_aggregated and mention.select.query.places:
                for match in self._matches([Place(mention.select, mention.clause)], mention):
                    if match.place.clause not in _CLAUSES_FOR_EACH_ROW:
                        self._aggregating.add(match.place.select)

    def _is_never_evaluated(self, mention: Mention, place: Place) -> bool:
        """Return whether SQLite needs the value of a name for no row, if it finds the name at this place."""
        is_aggregated_there = mention.is_aggregated and mention.select is place.select
        if is_aggregated_there or place.clause in _CLAUSES_FOR_EACH_ROW:
            return self._reads_no_rows(place.select)
        return self._returns_no_rows(place.select)

    def _reads_no_rows(self, select: Select) -> bool:
        """Return whether the FROM certainly has no row, because a source that it requires has none."""
        if select.has_nested_join or any(map(_keeps_right_rows, select.sources)):
            return False
        return any(self._is_empty(source.target) for source in select.sources if "left" not in source.join)

    def _returns_no_rows(self, select: Select) -> bool:
        has_row_of_aggregates = select in self._aggregating and "group" not in select.clauses
        return not has_row_of_aggregates and self._reads_no_rows(select)

    def _is_empty(self, target: str | Query | JsonItems) -> bool:
        if not isinstance(target, Query):
            return target in self._fields

        if target not in self._has_no_rows:
            self._has_no_rows[target] = False
            self._has_no_rows[target] = all(map(self._returns_no_rows, target.selects))
        return self._has_no_rows[target]

    # --- parts of a statement that use fields without mentioning them ---------------------------------

    def _check_stars(self, select: Select) -> None:
        """Refuse a `*` if rows would show the unknown columns, or if their positions matter."""
        blanks = self._blanks_of(_under_stars(select))
        counts_columns = len(select.query.selects) > 1 or select.query.names
        if blanks and (counts_columns or not self._returns_no_rows(select)):
            raise _unknown_fields(blanks[0], "*", f"name the columns, as in {_qualified(blanks[0], 'FIELD')}")

    def _check_natural_joins(self, select: Select) -> None:
        blanks = self._blanks_of(select.sources)
        if not blanks or not any("natural" in source.join for source in select.sources):
            return

        # With only two sources, each row of the other one is kept or none is, whichever fields are compared.
        is_simple = len(select.sources) == 2 and not select.has_nested_join
        if not self._reads_no_rows(select) and (not is_simple or any(map(_keeps_right_rows, select.sources))):
            raise _unknown_fields(blanks[0], "NATURAL JOIN", _how_to_join(blanks[0], "FIELD"))

    def _assign_using(self, select: Select) -> None:
        """Give each column in USING to both sides. On the left, SQLite takes the first source with it."""
        for position, right in enumerate(select.sources):
            for name in right.using:
                self._check()
                if (
                    name not in FIXED
                    and select.has_nested_join
                    and (blanks := self._blanks_of(select.sources))
                ):
                    raise _unknown_fields(blanks[0], "USING with parentheses", _how_to_join(blanks[0], name))

                if not self._source_has(right, name) and (blanks := self._blanks_of([right])):
                    self._assign(name, blanks)

                left = select.sources[:position]
                owner = next((source for source in left if self._source_has(source, name)), None)
                blanks = self._blanks_of(left[: left.index(owner)] if owner else left)
                if blanks and not owner:
                    self._assign(name, blanks)
                elif blanks and not self._is_assigned(name, blanks) and not self._reads_no_rows(select):
                    raise _unknown_fields(blanks[0], f"USING ({name})", _how_to_join(blanks[0], name))


def _is_looked_up(mention: Mention) -> bool:
    """Return whether SQLite looks for this word among the tables. ORDER BY tries the result columns first."""
    select = mention.select
    if not mention.is_operand or mention.clause in ("", "limit"):
        return False
    if mention.clause == "order" and len(select.query.selects) > 1:
        return False
    return not (mention.is_sort_term and _is_alias(mention, Place(select, "order")))


def _is_alias(mention: Mention, place: Place) -> bool:
    """Return whether the name can mean an alias of this SELECT. Its result columns do not see each other."""
    if mention.qualifier or place.clause == "select":
        return False
    items = (item for shown, item in place.select.results if shown == mention.name)
    return any(isinstance(item, Computed) or item.name != mention.name for item in items)


def _under_stars(select: Select) -> list[Source]:
    """Return the sources of which `*` or `name.*` selects all columns."""
    qualifiers = {
        item.qualifier for shown, item in select.results if shown == "*" and isinstance(item, Mention)
    }
    return [source for source in select.sources if "" in qualifiers or source.name in qualifiers]


def _keeps_right_rows(source: Source) -> bool:
    return "right" in source.join or "full" in source.join


def _qualified(blank: _Blank, name: str) -> str:
    parts = (blank.source.name or "ALIAS", name)
    return ".".join(part if part.isidentifier() else quoted(part) for part in parts)


def _how_to_join(blank: _Blank, name: str) -> str:
    return f"join with ON, and qualify each column, as in {_qualified(blank, name)}"


def _unknown_fields(blank: _Blank, what: str, remedy: str) -> BadInput:
    return BadInput(f"the table {blank.table} is empty, so {what} does not know its fields", remedy=remedy)


def _ambiguous(name: str, blank: _Blank) -> BadInput:
    return BadInput(
        f"the table {blank.table} is empty, so it is not known whether {name} is its field",
        remedy=f"if it is, write {_qualified(blank, name)}; otherwise qualify it with its own table, "
        "or repeat the expression that it is an alias of",
    )
