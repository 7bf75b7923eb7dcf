"""Builds one in-memory index of `find`, and keeps it current as writes are applied.

A write only notes the address of its row (table + NUL + key) in `_changed`. The index catches up later:

- If few rows have changed, the next query updates them immediately, in `catch_up`.
- Otherwise a task works in *rounds*. A round takes a *view*, a fixed state of the store, and the rows changed
  so far. It brings the index to that view in short *steps*, between which other tasks run, and then serves
  the waiting calls from it. Later writes belong to the next round, so every round ends, however busy the
  table is.

The first round builds the index from the whole table. During the build, cold_lookups.py serves the queries
that look up a text.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import accumulate, islice
from typing import Any, NamedTuple, Protocol

from neumann.env.wait import wait_until
from neumann.errors import NeumannError
from neumann.format.command import row_key
from neumann.format.find import Equality, Field
from neumann.format.table import Version
from neumann.node.replica.context import Context
from neumann.node.replica.indexing.cold_lookups import ColdLookups, read_table_page
from neumann.storage.query.lookup import IndexCopy, candidates_max
from neumann.storage.store.field_index import FieldIndex
from neumann.storage.store.view import View

_STEP_ROWS = 200
_STEP_BYTES = 128 * 1024
"""The event loop indexes at most so much at a time, which takes a millisecond or two."""
_LOAD_ROWS = 1000
"""Replaces _STEP_ROWS for a step of the build."""
_READ_BYTES = 4 * 1024 * 1024
_SORTED_ROWS = 20_000
"""Changed rows are read in sorted groups, so that neighbours share a block."""

# The estimated memory of an address in `_changed`, and of an index without rows.
_CHANGED_ROW_BYTES = 120
_EMPTY_BYTES = 2048

# Approximate costs in microseconds, for `is_wasteful`: of noting, updating and loading one row, and of
# starting a build. Only their ratios matter.
_NOTE_COST = 1
_UPDATE_COST = 15
_LOAD_COST = 3
_START_COST = 1000


class Owner(Protocol):
    """What an index needs from `Indexes` (indexes.py), which documents these members."""

    turn: asyncio.Lock

    def read[T](self, work: Callable[[], T]) -> Awaitable[T]: ...

    def enforce_limit(self, grown: Index) -> None: ...

    def drop(self, index: Index, error: NeumannError) -> None: ...


class _WaitCall(NamedTuple):
    """The arguments of a call of `Index.wait` that has not been served yet."""

    since: int
    select: Callable[[FieldIndex], Any]
    equality: Equality | None


class Index:
    """The index of one table by some fields. Creating it starts the build. Use it on the event loop.

    Attributes:
        entries: The indexed rows. They are consistent only after `catch_up` has returned True, and at the end
            of a round.
        used_s: The event loop's time of the last use.
    """

    def __init__(self, context: Context, owner: Owner, table: str, fields: tuple[Field, ...]) -> None:
        self.table = table
        self.fields = fields
        self.entries = FieldIndex(fields)
        self.is_built = False
        self.used_s = asyncio.get_running_loop().time()
        self._upkeep_cost = 0
        """The estimated cost of following the writes since the last use."""
        self._cold: ColdLookups | None = ColdLookups(table, fields)
        """The lookups that are served during the build. None once the index is built."""

        self._context = context
        self._owner = owner
        self._prefix = row_key(table, "")
        self._empty_bytes = _EMPTY_BYTES + len(repr((table, fields)))

        # Ordered sets of addresses: the rows that wait for the next round, and those of the running one.
        self._changed: dict[str, None] = {}
        self._changed_in_round: dict[str, None] = {}
        self._calls: dict[asyncio.Future[Any], _WaitCall] = {}
        self._task: asyncio.Task[None] | None = None
        """The task that runs rounds, or None while none is needed."""
        self._error: NeumannError | None = None
        """Why the index was closed."""
        self._start_rounds()

    @property
    def size_bytes(self) -> int:
        return self._empty_bytes + self.entries.size_bytes + len(self._changed) * _CHANGED_ROW_BYTES

    @property
    def is_wasteful(self) -> bool:
        """Whether following the writes since the last use costs more than building the index again."""
        return (
            self.is_built
            and not self._calls
            and self._upkeep_cost > _START_COST + self.entries.rows * _LOAD_COST
        )

    def mark_used(self) -> None:
        self.used_s = asyncio.get_running_loop().time()
        self._upkeep_cost = 0

    def note(self, rows: dict[str, None]) -> None:
        """Record that these rows of the table were written, and start a round if many are waiting."""
        count_before = len(self._changed)
        self._changed |= rows
        self._upkeep_cost += len(rows) * _NOTE_COST + (len(self._changed) - count_before) * _UPDATE_COST
        if len(self._changed) > _STEP_ROWS:
            self._start_rounds()

    def catch_up(self) -> bool:
        """Bring `entries` to the applied state and return True, unless that needs a round."""
        if self._task is not None:
            return False
        if not self._changed:
            return True

        rows = list(self._changed)
        versions, _ = self._context.store.peek_some(rows, _STEP_BYTES) or ([], 0)
        if len(versions) < len(rows):
            self._start_rounds()
            return False

        self._changed.clear()
        for row, version in zip(rows, versions, strict=True):
            self._index_row(row, version)
        self._owner.enforce_limit(self)
        if self._error is not None:  # The limit may have closed this very index.
            raise self._error
        return True

    def copy(self) -> IndexCopy | None:
        """Return a copy for an SQL statement on the applied state, without waiting.

        The copy lists the rows for which it may be outdated. Returns None if the index is not usable, or if a
        scan is cheaper.
        """
        if not self.is_built or self._error is not None:
            return None
        try:
            self.catch_up()
        except NeumannError:
            return None  # It has outgrown the limit, which `find` and the metrics report.

        if len(self._changed_in_round) + len(self._changed) > candidates_max(self.entries.rows):
            return None
        return IndexCopy(self.table, self.entries.copy(), [*self._changed_in_round, *self._changed])

    async def wait[T](
        self, select: Callable[[FieldIndex], T], since: int, wait_s: float, equality: Equality | None = None
    ) -> tuple[T, View]:
        """Wait for the first round whose view includes the log index `since`. Call `catch_up` first.

        Returns the result of `select(entries)`, and that view. With an `equality`, `select` may get an index
        of only the rows that meet it. Raises TimeoutError after `wait_s`, which leaves the rounds running.
        """
        if equality is not None and self._cold is not None:
            if found := self._cold.result(equality, since):
                entries, view = found
                return select(entries), view
            self._cold.want(equality)

        loop = asyncio.get_running_loop()
        future: asyncio.Future[tuple[T, View]] = loop.create_future()
        self._calls[future] = _WaitCall(since, select, equality)
        try:
            return await wait_until(future, loop.time() + wait_s)
        finally:
            self._calls.pop(future, None)

    def close(self, error: NeumannError) -> None:
        """Stop the rounds, fail the waiting calls, and free the memory."""
        self._error = error
        if self._task is not None:
            self._task.cancel()
        for future in self._calls:
            if not future.done():
                future.set_exception(error)
        self._release()

    def _release(self) -> None:
        """Free the entries in steps, because freeing millions of objects at once would block the loop."""
        while self.entries.release_some():
            # The loop of a replica that has ended may not run again, so then everything is freed now.
            if not self._context.has_ended:
                asyncio.get_running_loop().call_soon(self._release)
                return

    def _start_rounds(self) -> None:
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run_rounds())

    async def _run_rounds(self) -> None:
        try:
            await self._round()
            while self._calls or len(self._changed) > _STEP_ROWS:
                await self._round()
        except NeumannError as error:
            self._owner.drop(self, error)
        except Exception as error:  # An index is only a cache, so the node continues without it.
            self._owner.drop(self, NeumannError(f"indexing the table {self.table} failed: {error!r}"))
            raise
        self._task = None

    async def _round(self) -> None:
        """Bring `entries` to the current view, and serve the calls for which that is recent enough."""
        view = self._context.store.view()
        applied = self._context.state.applied.index
        changed = iter(self._changed)
        self._changed_in_round = self._changed
        self._changed = {}

        if self.is_built:
            while rows := sorted(islice(changed, _SORTED_ROWS)):
                await self._update(view, rows)
        else:
            await self._build(view)
        self._changed_in_round = {}

        for future, call in list(self._calls.items()):
            if call.since <= applied:
                self._serve(future, self.entries, view)

    def _serve(self, future: asyncio.Future[Any], entries: FieldIndex, view: View) -> None:
        call = self._calls.pop(future)
        if future.done():
            return
        try:
            future.set_result((call.select(entries), view))
        except NeumannError as refusal:
            future.set_exception(refusal)

    async def _build(self, view: View) -> None:
        """Load all rows of the table from `view`, and serve cold lookups between the pages."""
        start = self._prefix
        while True:
            await self._serve_cold_lookups()
            page = await self._owner.read(partial(read_table_page, view, self.table, start))
            if not page.rows:
                break
            await self._load_in_steps(page.rows, page.values)
            start = page.next_start

        # Each iteration does one step of the remaining work.
        for _ in self.entries.finish_load():
            async with self._owner.turn:
                await asyncio.sleep(0)

        self.is_built = True
        self._cold = None
        self.mark_used()

    async def _serve_cold_lookups(self) -> None:
        cold = self._cold
        if cold is None or not cold.is_due(self.entries.rows):
            return

        view = self._context.store.view()
        await cold.scan(view, self._context.state.applied.index, self.entries.rows, self._owner.read)
        for future, call in list(self._calls.items()):
            if call.equality is None:
                continue
            if found := cold.result(call.equality, call.since):
                self._serve(future, *found)
            else:
                cold.want(call.equality)

    async def _load_in_steps(self, rows: list[str], values: list[bytes]) -> None:
        """Add one page of the table to the index that is being built."""
        key_start = len(self._prefix)
        ends = list(accumulate(map(len, values), initial=0))  # ends[n] is the size of the first n values.
        done = 0
        while done < len(rows):
            stop = min(done + _LOAD_ROWS, bisect_right(ends, ends[done] + _STEP_BYTES))
            async with self._owner.turn:
                self.entries.load([row[key_start:] for row in rows[done:stop]], values[done:stop])
                self._owner.enforce_limit(self)
                await asyncio.sleep(0)
            done = stop

    async def _update(self, view: View, rows: list[str]) -> None:
        """Read the changed `rows` from `view`, and index them again. This empties the list."""
        while rows:
            versions = await self._owner.read(partial(get_some, view, rows[: 2 * _STEP_ROWS], _READ_BYTES))
            await self._index_in_steps(list(zip(rows, versions, strict=False)))
            del rows[: len(versions)]

    async def _index_in_steps(self, rows: Sequence[tuple[str, Version | None]]) -> None:
        done = 0
        while done < len(rows):
            async with self._owner.turn:
                step_bytes = 0
                for row, version in rows[done : done + _STEP_ROWS]:
                    step_bytes += self._index_row(row, version)
                    done += 1
                    if step_bytes > _STEP_BYTES:
                        break
                self._owner.enforce_limit(self)
                await asyncio.sleep(0)

    def _index_row(self, row: str, version: Version | None) -> int:
        """Index the version of a row, and return the size of its value."""
        packed = version[0] if version else None
        self.entries.replace(row.removeprefix(self._prefix), packed)
        return len(packed or b"")


def get_some(view: View, rows: Iterable[str], bytes_max: int) -> list[Version | None]:
    """Read the versions of `rows` in order. Stop after the row with which the values exceed `bytes_max`."""
    versions = []
    size = 0
    for row in rows:
        version = view.get(row)
        versions.append(version)
        size += len(version[0] or b"") if version else 0
        if size > bytes_max:
            break
    return versions
