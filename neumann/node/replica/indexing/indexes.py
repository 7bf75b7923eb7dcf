"""Manages the in-memory indexes of `find` on one replica, within `[limits] index_bytes_max`.

The first query for a table and its fields creates an index (index.py). The index is dropped when it is idle,
when following the writes costs more than a new build, when memory is needed, or when it fails.

Indexes are caches, and end with their replica. So a snapshot install or a restore drops them too.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from neumann.errors import NeumannError, TooLarge, Unavailable
from neumann.format.command import SEPARATOR
from neumann.format.counts import row_count
from neumann.format.find import Field, FindQuery, index_name
from neumann.format.frame import Frame
from neumann.node.replica.context import Context
from neumann.node.replica.files.repair import Repair
from neumann.node.replica.indexing.index import Index
from neumann.node.replica.metrics import Gauges
from neumann.remedy import restart_safely
from neumann.storage.machine.apply import Rows, derive_rows
from neumann.storage.query.lookup import IndexCopy

IN_USE_S = 60.0
"""For so long after a call, an index is not evicted to make room for another."""
IDLE_S = 3600.0
"""After so long without a call, an index is dropped to free its memory."""
RETRY_S = 60.0
"""For so long, a build that has failed is not repeated."""
_FAILURES_MAX = 1000
_SEARCHED_TABLES_MAX = 8
"""Up to this many indexed tables, a frame is first searched for their names, and skipped if it has none.
For more tables, listing the frame's rows is cheaper."""

_IndexKey = tuple[str, tuple[Field, ...]]
"""The table and the fields of an index."""


class _Failure(NamedTuple):
    """Why an index failed, and the event loop's time until which its queries get that error."""

    error: NeumannError
    until_s: float


class Indexes:
    """All indexes of one replica. Use it on the event loop.

    Attributes:
        turn: An index holds this lock for each step of its work. So one step runs in each iteration of the
            event loop, however many indexes are being built.
        by_table: The indexes of each table that has any.
    """

    def __init__(self, context: Context, repair: Repair) -> None:
        self.turn = asyncio.Lock()
        self.by_table: dict[str, list[Index]] = {}
        self._context = context
        self._repair = repair
        self._indexes: dict[_IndexKey, Index] = {}
        self._counted_bytes: dict[Index, int] = {}
        """The size of each index when it last grew."""
        self._total_bytes = 0
        """The sum of `_counted_bytes`, so that a step of one index need not measure all others."""
        self._failures: dict[_IndexKey, _Failure] = {}
        self._timer: asyncio.TimerHandle | None = None
        """The timer for the next call of `_drop_idle`."""

    def use(self, query: FindQuery) -> Index:
        """Return the index of a query, and start its build if necessary.

        Raises the index's error if it has failed within RETRY_S.
        """
        key = query.table, query.fields
        now_s = asyncio.get_running_loop().time()
        if key not in self._indexes and not self._has_failed(key, now_s):
            self._create(query)
        # This includes a new index that did not fit within the limit.
        if failure := self._failures.get(key):
            raise failure.error.with_traceback(None)

        index = self._indexes[key]
        index.mark_used()
        return index

    def copies_for(self, sql: str) -> dict[Index, IndexCopy]:
        """Return copies of the built indexes that an SQL statement may use.

        The caller must take the statement's view of the store before the next await.
        """
        # Search the text for each index's table and first field. A needless copy costs less than parsing the
        # statement.
        text = sql.lower()
        named = [
            index
            for index in self._indexes.values()
            if index.table.lower() in text
            and any(field.names[0].lower() in text for field in index.fields[:1])
        ]
        return {index: copy for index in named if (copy := index.copy())}

    def applied(self, frame: Frame, commands: Sequence[Any] | None, skipped: Sequence[int]) -> None:
        """Tell the indexes which rows an applied frame has written, and drop those not worth updating."""
        has_few_tables = len(self.by_table) <= _SEARCHED_TABLES_MAX
        if has_few_tables and not any(_may_mention(frame, table) for table in self.by_table):
            return

        written: Rows = {}
        derive_rows(frame.header, commands, frozenset(skipped), written)
        changed: defaultdict[str, dict[str, None]] = defaultdict(dict)
        for row in written:
            table, _, _ = row.partition(SEPARATOR)
            if table in self.by_table:
                changed[table][row] = None

        for table, rows in changed.items():
            for index in list(self.by_table[table]):
                index.note(rows)
                self._count(index)
                if index.is_wasteful:
                    self._remove(index)

    def gauges(self) -> Gauges:
        built = sum(index.is_built for index in self._indexes.values())
        return {
            "indexes": {"ready": built, "building": len(self._indexes) - built},
            "index_bytes": self._size_bytes(),
            "index_limit_bytes": self._context.config.limits.index_bytes_max,
        }

    def stop(self) -> None:
        """Drop all indexes, because the replica ends."""
        if self._timer is not None:
            self._timer.cancel()
        for index in list(self._indexes.values()):
            self._remove(index)

    async def read[T](self, work: Callable[[], T]) -> T:
        """Read from a view in an I/O thread. A corrupt table file is first repaired, if possible."""
        self._check_running()
        result: T = await self._repair.read_with_repair(lambda: self._context.io_threads.read.run(work))
        return result

    def enforce_limit(self, grown: Index) -> None:
        """Drop indexes until the rest fit: unused ones first, then builds, and last the one that grew."""
        limit = self._context.config.limits.index_bytes_max
        self._count(grown)
        # The total may be too high, because an index does not report that it has shrunk.
        while self._total_bytes > limit and self._size_bytes() > limit:
            if unused := self._unused_for(IN_USE_S):
                self._remove(min(unused, key=lambda index: index.used_s))
                continue

            # Among the candidates, prefer the index that grew, and then the largest.
            builds = [index for index in self._indexes.values() if not index.is_built]
            victim = max(builds or self._indexes.values(), key=lambda one: (one is grown, one.size_bytes))
            self.drop(victim, self._too_large(victim, limit))

    def drop(self, index: Index, error: NeumannError) -> None:
        """Drop an index that has failed. Its calls get the error for RETRY_S."""
        if len(self._failures) >= _FAILURES_MAX:
            del self._failures[next(iter(self._failures))]
        until_s = asyncio.get_running_loop().time() + RETRY_S
        self._failures[index.table, index.fields] = _Failure(error, until_s)
        self._context.metrics.index_failures += 1
        self._remove(index, error)

    def _has_failed(self, key: _IndexKey, now_s: float) -> bool:
        """Return whether this index has failed within RETRY_S, and forget an older failure."""
        if key in self._failures and self._failures[key].until_s <= now_s:
            del self._failures[key]
        return key in self._failures

    def _check_running(self) -> None:
        if self._context.has_ended:
            raise Unavailable("the node is stopping or installing a snapshot", remedy="try again")

    def _create(self, query: FindQuery) -> None:
        self._check_running()
        index = Index(self._context, self, query.table, query.fields)
        self._indexes[query.table, query.fields] = index
        self._counted_bytes[index] = 0
        self.by_table.setdefault(query.table, []).append(index)
        self._context.metrics.index_builds += 1

        if self._timer is None:
            self._drop_idle()
        self.enforce_limit(index)

    def _remove(self, index: Index, error: NeumannError | None = None) -> None:
        del self._indexes[index.table, index.fields]
        self._total_bytes -= self._counted_bytes.pop(index)
        self.by_table[index.table].remove(index)
        if not self.by_table[index.table]:
            del self.by_table[index.table]
        name = index_name(index.table, index.fields)
        index.close(error or Unavailable(f"the node has dropped {name}", remedy="try again"))

    def _drop_idle(self) -> None:
        """Drop the idle indexes, and schedule the next check if any index remains."""
        for index in self._unused_for(IDLE_S):
            self._remove(index)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(IN_USE_S, self._drop_idle) if self._indexes else None

    def _unused_for(self, seconds: float) -> list[Index]:
        before_s = asyncio.get_running_loop().time() - seconds
        return [index for index in self._indexes.values() if index.is_built and index.used_s < before_s]

    def _count(self, index: Index) -> None:
        """Update the total with the current size of an index, unless it was dropped."""
        if index in self._counted_bytes:
            size_bytes = index.size_bytes
            self._total_bytes += size_bytes - self._counted_bytes[index]
            self._counted_bytes[index] = size_bytes

    def _size_bytes(self) -> int:
        return sum(index.size_bytes for index in self._indexes.values())

    def _too_large(self, index: Index, limit: int) -> TooLarge:
        return TooLarge(
            f"{index_name(index.table, index.fields)} does not fit in [limits] index_bytes_max = {limit}: "
            f"it took {index.size_bytes} bytes at {row_count(index.entries.rows)}, "
            f"and other indexes in use take {self._size_bytes() - index.size_bytes}",
            remedy=f"raise index_bytes_max and {restart_safely('the node')}, or use scan",
            detail={"table": index.table, "setting": "index_bytes_max"},
        )


def _may_mention(frame: Frame, table: str) -> bool:
    """Return whether the frame's bytes may contain the name of `table`, without decoding them."""
    name = table.encode()
    # Every MessagePack encoding of a string has its length n right before it, as 0xA0 + n or as n.
    return any(bytes([length % 256]) + name in frame.data for length in (0xA0 + len(name), len(name)))
