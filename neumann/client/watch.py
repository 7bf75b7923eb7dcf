"""Watches: the changes to a table, in commit order."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple

from neumann.client import arguments
from neumann.client.background import Background
from neumann.client.leading import Leading
from neumann.errors import Compacted
from neumann.format import command

WATCH_S = 5.0
"""The longest time for which one request waits at a node for a change."""


class Change(NamedTuple):
    """A put, or a delete, whose `value` is None and `is_delete` true. `revision` is the index of the write.

    To resume after this change, pass `since` to `watch`. It is smaller than `revision` while other changes of
    the same batch follow."""

    table: str
    key: str
    value: Any
    revision: int
    time_ns: int
    is_delete: bool
    since: int


class _Start:
    """The index at which a new watch starts. `watch` cannot await it, so the store's next writes do."""

    def __init__(self, store: Watchable) -> None:
        self._store = store
        self._index: int | None = None
        self._requests: dict[asyncio.AbstractEventLoop, asyncio.Task[int]] = {}
        store._starting_watches.append(self)

    def request(self, loop: asyncio.AbstractEventLoop) -> asyncio.Task[int]:
        """The request in flight in this event loop, or a new one."""
        if loop not in self._requests or self._requests[loop].done():
            self._requests[loop] = self._store._background.spawn(self._fetch())
        return self._requests[loop]

    async def index(self) -> int:
        """Wait for the index. After an error, the next call tries again."""
        if self._index is not None:
            return self._index
        return await asyncio.shield(self.request(asyncio.get_running_loop()))

    async def _fetch(self) -> int:
        index = await self._store.index()
        if self._index is None:
            self._index = index
            with suppress(ValueError):  # another thread was as fast
                self._store._starting_watches.remove(self)
        return self._index


class Watchable(Leading):
    """Rows that can be watched. A subclass awaits `_background.drain()` before it closes."""

    @cached_property
    def _background(self) -> Background:
        return Background()

    async def _await_watches(self) -> None:
        for start in self._starting_watches.copy():
            await start.index()

    async def index(self) -> int:
        """The index of the newest committed entry. Take it before you read rows, and watch from there."""
        return (await self._changes("rows", "", None, 0.0))[1]

    def watch(
        self, table: str, *, prefix: str = "", since: int | None = None, with_rows: bool = False
    ) -> AsyncGenerator[Change]:
        """Each put and delete in a table, once and in commit order.

        Without `since`, the watch includes every write that this store makes after the call. With it, the
        watch resumes after that index, and raises Compacted if those changes are no longer kept. `with_rows`
        starts with all current rows, and lists them again instead of raising Compacted."""
        table, prefix = arguments.text("table", table), arguments.text("prefix", prefix)
        if (since := arguments.count("since", since)) is not None:
            return self._follow(table, prefix, since, with_rows)
        start = _Start(self)
        with suppress(RuntimeError):  # no event loop runs yet
            start.request(asyncio.get_running_loop())
        return self._follow(table, prefix, start, with_rows)

    async def _follow(
        self, table: str, prefix: str, start: int | _Start, with_rows: bool
    ) -> AsyncGenerator[Change]:
        shown: dict[str, int] = {}
        through = await start.index() if isinstance(start, _Start) else start
        must_list = with_rows and isinstance(start, _Start)
        while True:
            if must_list:
                must_list = False
                async for change in self._listed(table, prefix, shown, through):
                    yield change
            try:
                changes, reached = await self._changes(table, prefix, through, WATCH_S)
            except Compacted:
                if not with_rows:
                    raise
                through, must_list = await self.index(), True
                continue
            for position, (key, packed, revision, time_ns) in enumerate(changes, 1):
                if with_rows and revision <= shown.get(key, 0):
                    continue
                is_last = position == len(changes) or changes[position][2] > revision
                since = revision if is_last else revision - 1
                if with_rows and packed is None:
                    shown.pop(key, None)
                elif with_rows:
                    shown[key] = revision
                value = None if packed is None else command.unpack_value(packed)
                yield Change(table, key, value, revision, time_ns, packed is None, since)
            through = reached

    async def _listed(
        self, table: str, prefix: str, shown: dict[str, int], index: int
    ) -> AsyncIterator[Change]:
        """The current rows as changes: puts for those that differ from `shown`, deletes for those that are
        gone. Only the last one has `index` as `since`, because an incomplete listing cannot be resumed."""
        gone, last = dict(shown), None
        async for row in self.scan(table, prefix=prefix):
            gone.pop(row.key, None)
            if shown.get(row.key) != row.revision:
                shown[row.key] = row.revision
                if last is not None:
                    yield last
                last = Change(*row, is_delete=False, since=0)
        for key in gone:
            del shown[key]
            if last is not None:
                yield last
            last = Change(table, key, None, index, 0, is_delete=True, since=0)
        if last is not None:
            yield last._replace(since=index)

    @abstractmethod
    async def _changes(
        self, table: str, prefix: str, since: int | None, wait_s: float
    ) -> tuple[Sequence[Any], int]:
        """The changes after an index, each (key, packed value or None, revision, time_ns), and the index up
        to which they are complete. Waits at most `wait_s` for one. Without `since`, only the current
        index."""

    @abstractmethod
    async def _commit_urgently(self, plain: command.Command) -> int:
        """Send an idempotent command once, ahead of this store's other writes. Returns its index."""
