"""Serves `find` and `count`. Any node does so from its own indexes, after a read barrier unless `stale`.

An index holds the sorted *positions* of a table's rows: bytes that join the values of the queried fields and
the row's key (format/find.py). A query selects a range of positions, and a cursor is a position too. A query
without fields needs no index, and is served by a scan.

Indexes are built on demand. If one is not ready in time, the call raises `NotReady`, and the client repeats
its request.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from neumann.errors import BadInput, TooLarge, Unavailable
from neumann.format import extensions, mistakes
from neumann.format.command import row_key
from neumann.format.find import END, FindQuery, key_at, parse_query
from neumann.format.mistakes import Suspicion, parse_suspicions
from neumann.format.one_of import NO_PREFIXES, Prefixes, parse_prefixes
from neumann.node.reads.pinned import Pinned
from neumann.node.reads.queries import LocalReads, Scans
from neumann.node.replica.indexing.index import get_some
from neumann.node.replica.replica import Replica
from neumann.storage.store.field_index import FieldIndex
from neumann.storage.store.view import View

LIMIT_MAX = 10_000
WAIT_S_MAX = 30.0
"""The longest wait for an index. It is less than indexes.IN_USE_S, so that index counts as in use."""
_PAGE_BYTES = 8 * 1024 * 1024


class Freshness(NamedTuple):
    """How current a result has to be, and how long the call waits for its index.

    Attributes:
        stale: Whether to skip the read barrier.
        since: In a repeated call, the `since` of `NotReady`. It keeps the call's place among those that wait.
    """

    stale: bool
    since: int | None
    wait_s: float


class Options(NamedTuple):
    """What a request adds to its query.

    Attributes:
        suspicions: Possible mistakes in the query, which only the rows can confirm (format/mistakes.py).
        one_of: The position prefixes of a condition with several values (format/one_of.py).
        types_after: Position prefixes. The result also reports the types of the values that follow them.
    """

    suspicions: Sequence[Suspicion] = ()
    one_of: Prefixes = NO_PREFIXES
    types_after: Sequence[bytes] = ()


_NO_OPTIONS = Options()


class NotReady(Exception):
    """The index did not become ready in time.

    Attributes:
        since: Any state that includes this log index can serve the call.
        rows: How many rows the index has so far.
    """

    def __init__(self, since: int, rows: int) -> None:
        self.since = since
        self.rows = rows

    def response(self) -> dict[str, int]:
        return {"since": self.since, "rows": self.rows}


class Finding:
    """Runs the `find` and `count` requests of one node, on its event loop."""

    def __init__(self, reads: LocalReads, scans: Scans) -> None:
        self._reads = reads
        self._scans = scans

    async def respond(self, method: str, params: Sequence[Any]) -> Any:
        """Answer the RPC `find` or `count`. A map as the result tells the client to repeat its request."""
        try:
            match method, params:
                case "find", (raw_query, int() as limit, *rest):
                    query = parse_query(raw_query)
                    return await self.page(query, limit, *_parse_last_params(query, rest))
                case "count", (raw_query, *rest):
                    query = parse_query(raw_query)
                    return await self.count(query, *_parse_last_params(query, rest))
        except NotReady as progress:
            return progress.response()
        raise BadInput("the params of find begin with a query and a limit, and those of count with a query")

    async def page(
        self, query: FindQuery, limit: int, freshness: Freshness, options: Options = _NO_OPTIONS
    ) -> tuple[Any, ...]:
        """Return `(rows, cursor)`, followed by the types if `options` requests them.

        The rows are as in a scan. The cursor is the last row's position, or empty if no more rows follow.
        """
        _check_limit(limit)
        if not query.fields:
            return await self._scan(query, limit, freshness.stale)

        select = partial(_select_page, query, limit, options)
        replica, (positions, types), view = await self._select(query, select, freshness, options)
        return *await _read_page(replica, view, query.table, positions, limit), *types

    async def count(self, query: FindQuery, freshness: Freshness, options: Options = _NO_OPTIONS) -> int:
        if not query.fields:
            return await self._count_table(query.table, freshness.stale)
        _, count, _ = await self._select(
            query, lambda entries: entries.count(query, options.one_of), freshness, options
        )
        return count

    async def page_of_view(
        self, pinned: Pinned, query: FindQuery, limit: int, wait_s: float, options: Options
    ) -> tuple[Any, ...] | None:
        """Return a `page` of an older view, or None if only a scan can serve it.

        A row that was not written since has the same position in the live index. So the page is among the
        rows that the index selects and those that were written.
        """
        _check_limit(limit)
        if not query.fields:
            return await self._scan(query, limit, stale=True, view=pinned.view)

        freshness = Freshness(stale=True, since=pinned.applied_index, wait_s=wait_s)
        select = partial(_select_page, query, limit, options)
        try:
            replica, (positions, types), _ = await self._select(query, select, freshness, options)
        except TooLarge:
            return None
        written = await pinned.written_rows(query.table) if replica is pinned.replica else None
        if written is None:
            return None

        # Keep the unchanged rows, and add the written ones that the view had up to the end of this page.
        end = positions[limit - 1] if len(positions) > limit else b""
        selected = [
            position
            for position in positions[:limit]
            if row_key(query.table, key_at(position)) not in written
        ]
        if written:
            page_query = query.through(end) if end else query
            selected += await replica.applier.indexes.read(
                partial(_positions_in, pinned.view, page_query, options.one_of, written)
            )
        selected.sort(reverse=query.reverse)

        rows, cursor = await _read_page(replica, pinned.view, query.table, selected, limit)
        return rows, cursor or end, *types

    async def _count_table(self, table: str, stale: bool) -> int:
        """Count all rows of a table, from a built index if there is one, and otherwise by a scan.

        Every index has all rows of its table. A count neither builds one nor keeps one from eviction.
        """
        applier = (await self._fresh_replica(stale)).applier
        if built := [index for index in applier.indexes.by_table.get(table, ()) if index.is_built]:
            index = max(built, key=lambda index: index.used_s)
            with suppress(TooLarge, Unavailable, TimeoutError):  # If it is dropped meanwhile, a scan counts.
                if index.catch_up():
                    return index.entries.rows
                rows, _ = await index.wait(lambda entries: entries.rows, applier.applied_index, WAIT_S_MAX)
                return rows

        return await self._scans.count_table(table, stale=True)  # `_fresh_replica` has already waited.

    async def _fresh_replica(self, stale: bool) -> Replica:
        if stale:
            await asyncio.sleep(0)  # A caller in a loop must not starve the node.
        await self._reads.prepare(stale)
        return self._reads.replica()

    async def _select[T](
        self,
        query: FindQuery,
        select: Callable[[FieldIndex], T],
        freshness: Freshness,
        options: Options,
    ) -> tuple[Replica, T, View | None]:
        """Call `select` on the query's index, once that is current enough, or raise NotReady.

        Returns the replica, the result, and the view that the result matches. Without a view, it matches the
        live store until the next await.
        """

        def check_and_select(entries: FieldIndex) -> T:
            mistakes.check(query.table, query.fields, options.suspicions, entries.has_trait)
            return select(entries)

        replica = await self._fresh_replica(freshness.stale)
        index = replica.applier.indexes.use(query)
        if index.catch_up():
            return replica, check_and_select(index.entries), None

        since = replica.applier.applied_index
        if freshness.since is not None:
            since = min(since, freshness.since)

        # Until the index is built, a lookup of a single text can serve the call. That is not enough for
        # `one_of`, or for a suspicion, which only all rows of the table can confirm.
        equality = None if options.suspicions or options.one_of or index.is_built else query.text_equality()
        try:
            result, view = await index.wait(
                check_and_select, since, min(freshness.wait_s, WAIT_S_MAX), equality
            )
        except TimeoutError:
            raise NotReady(since, index.entries.rows) from None
        return replica, result, view

    async def _scan(
        self, query: FindQuery, limit: int, stale: bool, view: View | None = None
    ) -> tuple[list[Any], bytes]:
        """Return the rows and the cursor for a query without fields, whose positions are in key order."""
        try:
            start = key_at(query.low)
            stop = "" if query.high == END else key_at(query.high)
        except UnicodeDecodeError:
            raise BadInput("the cursor does not belong to this query") from None

        rows, cursor = await self._scans.page(query.table, start, stop, "", limit, query.reverse, stale, view)
        if not cursor:
            return rows, b""
        key, packed, _, _ = rows[-1]
        return rows, query.position(key, packed)


def _check_limit(limit: int) -> None:
    if not 0 < limit <= LIMIT_MAX:
        raise BadInput(f"limit {limit}", remedy=f"1 to {LIMIT_MAX}; use the cursor for more")


def _select_page(
    query: FindQuery, limit: int, options: Options, entries: FieldIndex
) -> tuple[list[bytes], list[bytes]]:
    """Return the positions of a page and of the next row, and a list of items to append to the reply.

    That list has one item, the types, if `options` requests them. Otherwise it is empty.
    """
    types = [entries.types_after(options.types_after)] if options.types_after else []
    return entries.select(query, limit + 1, options.one_of), types


def _positions_in(view: View, query: FindQuery, one_of: Prefixes, rows: Iterable[str]) -> list[bytes]:
    """Return the positions of those rows that the query selects in this view."""
    prefix = row_key(query.table, "")
    positions = (
        one_of.merged(query.position(row.removeprefix(prefix), version[0]))
        for row in sorted(rows)
        if (version := view.get(row)) and version[0] is not None
    )
    return [position for position in positions if query.low <= position < query.high]


async def _read_page(
    replica: Replica, view: View | None, table: str, positions: Sequence[bytes], limit: int
) -> tuple[list[Any], bytes]:
    """Return the rows at the first positions, from the view or else the live store, and the cursor."""
    keys = [key_at(position) for position in positions[:limit]]
    addresses = [row_key(table, key) for key in keys]
    if view is None:
        versions = await _read_current(replica, addresses)
    else:
        versions = await replica.applier.indexes.read(partial(get_some, view, addresses, _PAGE_BYTES))

    # There are fewer versions than keys if the page has reached _PAGE_BYTES.
    rows = []
    for key, version in zip(keys, versions, strict=False):
        assert version is not None, "the index and the rows are of the same state"
        rows.append((key, *version))
    return rows, positions[len(rows) - 1] if len(positions) > len(rows) else b""


async def _read_current(replica: Replica, rows: Sequence[str]) -> list[Any]:
    """Read a page of existing rows as they are now. Unlike a view, the live store fills the row cache."""
    store = replica.store
    if (peeked := store.peek_some(rows, _PAGE_BYTES)) is not None:
        versions, _ = peeked
        return versions

    # Writes continue while the thread reads. If they change one of the rows, this view has its old version.
    view = store.view()
    applied = replica.applier.applied_index

    def read() -> list[Any]:
        live = store.get_some(rows, _PAGE_BYTES)
        is_unchanged = None not in live and all(revision <= applied for _, revision, _ in filter(None, live))
        return live if is_unchanged else get_some(view, rows, _PAGE_BYTES)

    return await replica.applier.indexes.read(read)


def parse_options(query: FindQuery, params: Sequence[Any]) -> Options:
    """Return the suspicions and the extensions that a client has sent, or raise BadInput."""
    suspicions, given = extensions.split(params, (extensions.ONE_OF, extensions.ORDER_TYPES))
    one_of = parse_prefixes(query, given[extensions.ONE_OF]) if extensions.ONE_OF in given else NO_PREFIXES
    types_after: Sequence[bytes] = ()
    if (length := given.get(extensions.ORDER_TYPES)) is not None:
        if type(length) is not int or not 0 <= length <= len(query.low):
            raise BadInput("order_types is the length of the query's prefix")
        types_after = one_of or [query.low[:length]]
    return Options(parse_suspicions(query.fields, suspicions), one_of, types_after)


def _parse_last_params(query: FindQuery, params: Sequence[Any]) -> tuple[Freshness, Options]:
    match params:
        case (bool() as stale, None | int() as since, int() | float() as wait_s, *rest) if wait_s >= 0:
            return Freshness(stale, since, wait_s), parse_options(query, rest)
    raise BadInput("find and count end with the params stale, since, wait_s and any suspicions")
