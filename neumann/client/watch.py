"""Watches: the changes to a table, in commit order."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Any, NamedTuple

from neumann.client.rows import Rows
from neumann.errors import Compacted
from neumann.format import command

WATCH_S = 5.0
"""How long a node waits for a change before it answers a watcher that there was none."""


class Change(NamedTuple):
    """What `watch` gives: a put, or a delete, whose value is None and `is_delete` true.

    `revision` is the index of the write. To go on behind this change later, keep `since`, and give it to
    `watch`. It is smaller than `revision` while other changes of the same batch follow."""

    table: str
    key: str
    value: Any
    revision: int
    time_ns: int
    is_delete: bool
    since: int


class Watchable(Rows):
    """Rows that can be watched."""

    async def index(self) -> int:
        """The index of the newest committed entry. Take it before you read rows, to watch them from there."""
        return (await self._changes("rows", "", None))[1]

    async def watch(
        self, table: str, *, prefix: str = "", since: int | None = None, with_rows: bool = False
    ) -> AsyncGenerator[Change]:
        """Each put and delete in a table, once and in order, as it is committed.

        Without `since`, from now on. With it, from behind that index; Compacted if the cluster keeps the
        changes no longer. With `with_rows` it begins with all rows as they are, and reads them again where
        changes are missing, so it always ends with the right rows."""
        shown: dict[str, int] = {}
        through = since
        while True:
            if through is None:
                _, through = await self._changes(table, prefix, None)
                if with_rows:
                    async for change in self._listed(table, prefix, shown, through):
                        yield change
            try:
                changes, reached = await self._changes(table, prefix, through)
            except Compacted:
                if not with_rows:
                    raise
                through = None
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
        """The rows as they are now, as changes: those that `shown` does not have, and deletes for those that
        are gone. Only the last one has `index` as `since`: who stops before it has to begin anew."""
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
    async def _changes(self, table: str, prefix: str, since: int | None) -> tuple[Sequence[Any], int]:
        """Changes behind an index, each (key, packed value or None, revision, time_ns), and the index up to
        which these are all. Waits a while for one. Without `since`, only the index that is reached now."""
