"""Rows, batch operations, and `Rows`, the row methods of every store."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, NamedTuple, TypeVar
from weakref import WeakValueDictionary

from neumann.client import arguments
from neumann.client.arguments import text
from neumann.client.turn import Turn
from neumann.env.clock import RealEntropy
from neumann.errors import BadInput, ConditionFailed, NeumannError, TooLarge, Unavailable
from neumann.format import command
from neumann.format.command import EXPIRY_TABLE
from neumann.machine.conditions import COMPARED_MAX, conditions_of, explained

T = TypeVar("T")
WAIT_S = 30.0
READY_ROW = "neumann", "ready"
"""What `ready` reads. It is not cached, because that would hide a node that hangs."""
_PAGE_ROWS = 1000
_READS_AT_ONCE = 250
_READY_POLL_S = 0.05
_BACKOFF_S_MAX = 1.0
_WAITS_DOUBLE = 6
"""How many times an update's backoff doubles."""


class Row(NamedTuple):
    """One row. `revision` is the index of the entry that wrote it, `time_ns` that entry's log time."""

    table: str
    key: str
    value: Any
    revision: int
    time_ns: int


class Put(NamedTuple):
    """A batch operation that writes a row."""

    table: str
    key: str
    value: Any
    if_absent: bool = False
    if_revision: int | None = None
    expires_in: float | None = None


class Delete(NamedTuple):
    """A batch operation that deletes a row."""

    table: str
    key: str
    if_revision: int | None = None


class Check(NamedTuple):
    """A batch operation that only checks a condition."""

    table: str
    key: str
    if_absent: bool = False
    if_revision: int | None = None


class Extend(NamedTuple):
    """A batch operation that resets a row's expiry to `expires_in` seconds from now, without writing it."""

    table: str
    key: str
    if_revision: int
    expires_in: float


Operation = Put | Delete | Check | Extend


@contextmanager
def keeping(raised: BaseException | None) -> Iterator[None]:
    """Around the `close` that ends a `with` block: its error never replaces the one that the block raised."""
    try:
        yield
    except NeumannError as error:
        if raised is None:
            raise
        logging.getLogger("neumann").error("closing the store failed: %s", error)
        raised.add_note(f"closing the store failed too: {error}")


class Rows(ABC):
    """The row methods of neumann.Store (store.py). A subclass commits commands, and reads rows and pages."""

    async def ready(self, wait_s: float = WAIT_S) -> None:
        """Wait until the store serves linearizable reads. Raises Unavailable after `wait_s` seconds."""
        error = Unavailable(f"the store is not ready after {wait_s} s", remedy="is a majority running?")
        with suppress(TimeoutError):
            async with asyncio.timeout(arguments.seconds("wait_s", wait_s)):
                while True:
                    try:
                        await self._read(*READY_ROW, False)
                        return
                    except Unavailable as caught:
                        error = caught
                    await asyncio.sleep(_READY_POLL_S)
        raise error

    async def get(self, table: str, key: str, *, stale: bool = False) -> Row | None:
        """The row, or None. Linearizable unless `stale`."""
        table, key = text("table", table), text("key", key)
        version = await self._read(table, key, bool(stale))
        return (
            None
            if version is None
            else Row(table, key, command.unpack_value(version[0]), version[1], version[2])
        )

    async def get_many(self, table: str, keys: Iterable[str], *, stale: bool = False) -> list[Row | None]:
        """The row or None for each key, in their order. The reads run concurrently, and are not one view."""
        table, keys = text("table", table), [text("a key", key) for key in arguments.items("keys", keys)]
        rows: list[Row | None] = []
        for at in range(0, len(keys), _READS_AT_ONCE):
            some = keys[at : at + _READS_AT_ONCE]
            rows += await asyncio.gather(*(self.get(table, key, stale=stale) for key in some))
        return rows

    async def put(
        self,
        table: str,
        key: str,
        value: Any,
        *,
        if_absent: bool = False,
        if_revision: int | None = None,
        expires_in: float | None = None,
    ) -> int:
        """Write a row; returns its revision. ConditionFailed if a condition does not hold.

        With `expires_in`, the row is deleted after that many seconds, unless it is written again first."""
        if expires_in is not None:
            return await self.batch([Put(table, key, value, if_absent, if_revision, expires_in)])
        wanted = condition(if_absent, if_revision)
        plain = command.put(table, key, command.pack_value(value), wanted)
        # `_write` adds nothing to a plain put, and its coroutine slows down thousands of concurrent ones.
        return await (self._write(plain) if wanted or self._starting_watches else self._commit(plain))

    async def delete(self, table: str, key: str, *, if_revision: int | None = None) -> int:
        """Remove a row; returns the index of the delete."""
        return await self._write(command.delete(table, key, condition(False, if_revision)))

    async def batch(self, operations: Iterable[Operation]) -> int:
        """Write all operations at one index, or none of them."""
        operations = arguments.items("operations", operations)
        if any(isinstance(op, Put | Extend) and op.expires_in is not None for op in operations):
            command.check_expiry(await self._feature_level())
        return await self._write(batch_of(operations))

    async def update(
        self, table: str, key: str, function: Callable[[Any], Any], *, keep_expiry: bool = False
    ) -> Any:
        """Replace a row's value with `function(value)`, and return the new value.

        `function` gets None if there is no row. It runs again after a concurrent change, so no update is
        lost. If it raises, nothing is written. An expiring row becomes permanent, unless `keep_expiry`."""
        return await self._update(Update(self, table, key, keep_expiry), function)

    async def increment(self, table: str, key: str, by: int = 1, *, expires_in: float | None = None) -> int:
        """Add to a counter, which starts at 0, and return its new value.

        `expires_in` applies only if this call creates the row. An existing row keeps its expiry."""
        update = Update(self, table, key, True, expires_in)
        if isinstance(by, bool) or arguments.count("by", by) is None:
            raise BadInput(f"by must be an integer, not {by}")

        def add(value: object) -> int:
            if not update.exists:
                return int(by)
            if type(value) is not int:
                raise BadInput(
                    f"{update.table}/{update.key} is not a counter: its value is a {type(value).__name__}",
                    detail={"table": update.table, "key": update.key},
                )
            return value + by

        return await self._update(update, add)

    async def _update(self, update: Update, function: Callable[[Any], T]) -> T:
        row = asyncio.get_running_loop(), update.table, update.key
        async with self._turns.setdefault(row, Turn()):  # queue, rather than conflict with each other
            while True:
                value = function(await update.read())
                if await update.write(value):
                    return value

    @cached_property
    def _turns(self) -> WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str, str], Turn]:
        return WeakValueDictionary()

    @cached_property
    def _entropy(self) -> RealEntropy:
        return RealEntropy()

    async def delete_all(
        self, table: str, *, prefix: str = "", progress: Callable[[int], None] | None = None
    ) -> int:
        """Delete the rows of a table, or those with a prefix, in batches; returns how many there were.

        `progress` gets the running total after each batch. Rows that are written concurrently may remain.
        After an error, call it again to delete the rest."""
        deleted, start = 0, ""
        while True:
            count, start = await self._delete_page(table, prefix, start)
            deleted += count
            if count and progress is not None:
                progress(deleted)
            if not start:
                return deleted

    async def _delete_page(self, table: str, prefix: str, start: str) -> tuple[int, str]:
        """Delete one page of rows; returns their number and the next page's start."""
        table, prefix = text("table", table), text("prefix", prefix)
        rows, start = await self._page(table, start, "", prefix, _PAGE_ROWS, False, False)
        if rows:
            await self._delete([key for key, *_ in rows], table)
        return len(rows), start

    async def _delete(self, keys: Sequence[str], table: str) -> None:
        """Delete these rows in as few batches as the cluster's limits allow."""
        try:
            await self.batch([Delete(table, key) for key in keys])
        except TooLarge:
            if len(keys) == 1:
                raise
            middle = len(keys) // 2
            await self._delete(keys[:middle], table)
            await self._delete(keys[middle:], table)

    async def _write(self, plain: command.Command) -> int:
        """Commit a command. If a condition fails, the error reports which one."""
        if self._starting_watches:
            await self._await_watches()
        try:
            return await self._commit(plain)
        except ConditionFailed as error:
            conditions = conditions_of(plain)[:COMPARED_MAX]
            rows: Sequence[Any] = ()
            if len(conditions) > 1:
                with suppress(NeumannError):
                    rows = await self._read_all(conditions)
            raise explained(error, conditions, rows) from None

    async def _read_all(self, rows: Sequence[Sequence[Any]]) -> Sequence[Sequence[Any] | None]:
        """Read each (table, key, ...) concurrently."""
        return await asyncio.gather(*(self._read(row[0], row[1], False) for row in rows))

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _time_s(self) -> float:
        return asyncio.get_running_loop().time()

    async def scan(
        self,
        table: str,
        *,
        start: str = "",
        stop: str = "",
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
        stale: bool = False,
    ) -> AsyncIterator[Row]:
        """Rows in key order. Each page of up to 1,000 rows is a consistent view.

        `start` is inclusive and `stop` exclusive. `after` resumes behind that key, in either direction."""
        table, prefix = text("table", table), text("prefix", prefix)
        start, stop = scan_bounds(start, stop, after, reverse)
        remaining = arguments.count("limit", limit)
        while remaining is None or remaining > 0:
            count = _PAGE_ROWS if remaining is None else min(remaining, _PAGE_ROWS)
            rows, cursor = await self._page(table, start, stop, prefix, count, bool(reverse), bool(stale))
            for key, packed, revision, time_ns in rows:
                yield Row(table, key, command.unpack_value(packed), revision, time_ns)
            if not cursor:
                return
            start, stop = (start, cursor) if reverse else (cursor, stop)
            remaining = None if remaining is None else remaining - len(rows)

    @cached_property
    def _starting_watches(self) -> list[Any]:
        return []

    @abstractmethod
    async def _await_watches(self) -> None:
        """Wait until the new watches of this store have started, so that they include the next write."""

    @abstractmethod
    async def _feature_level(self) -> int:
        """The feature level that all nodes support (docs/internals/format.md, Versions)."""

    @abstractmethod
    async def _commit(self, plain: command.Command) -> int:
        """Commit a command that has no session; returns its index."""

    @abstractmethod
    async def _read(self, table: str, key: str, stale: bool) -> Sequence[Any] | None:
        """(packed value, revision, time_ns) of the row, or None."""

    @abstractmethod
    async def _page(
        self, table: str, start: str, stop: str, prefix: str, limit: int, reverse: bool, stale: bool
    ) -> tuple[Sequence[Any], str]:
        """Up to `limit` rows, each (key, packed value, revision, time_ns), and the key at which the next page
        begins; "" at the end."""


class Update:
    """The attempts of one `update`. The caller runs its function between `read` and `write`."""

    def __init__(
        self, store: Rows, table: str, key: str, keep_expiry: bool, expires_in: float | None = None
    ) -> None:
        """`expires_in` is for a row that the update creates."""
        self.table, self.key = text("table", table), text("key", key)
        if expires_in is not None:
            command.expiry_record(self.table, self.key, expires_in)  # invalid also if the row exists
        self._expires_in = expires_in
        self._record_key = command.expiry_key(self.table, self.key) if keep_expiry else ""
        self._record: Sequence[Any] | None = None
        self._store = store
        self._revision: int | None = None
        self._started_s = 0.0
        self._backoff = 1

    @property
    def exists(self) -> bool:
        """Whether the last `read` found the row."""
        return self._revision is not None

    async def read(self) -> Any:
        """The row's value, or None."""
        self._started_s = self._store._time_s()
        row = await self._store.get(self.table, self.key)
        self._revision = None if row is None else row.revision
        if row is not None and self._record_key:
            self._record = await self._store._read(EXPIRY_TABLE, self._record_key, False)
        return None if row is None else row.value

    async def write(self, value: Any) -> bool:
        """Write unless the row has changed since `read`. After a conflict, back off and return False."""
        if value is None:
            raise BadInput(
                f"the function for {self.table}/{self.key} returned None; nothing was written",
                remedy="return the new value, also if the function changes the old one in place",
            )
        try:
            if not self.exists:
                await self._store.put(
                    self.table, self.key, value, if_absent=True, expires_in=self._expires_in
                )
            elif not self._record_key:
                await self._store.put(self.table, self.key, value, if_revision=self._revision)
            else:
                await self._store._await_watches()
                await self._store._commit(command.batch(self._keeping_expiry(value)))
        except ConditionFailed:
            attempt_s = self._store._time_s() - self._started_s
            longest_s = min(self._backoff * attempt_s, _BACKOFF_S_MAX)  # an attempt may span a failover
            await self._store._sleep(self._store._entropy.randrange(1000) / 1000 * longest_s)
            self._backoff = min(2 * self._backoff, 2**_WAITS_DOUBLE)
            return False
        return True

    def _keeping_expiry(self, value: Any) -> list[command.Operation]:
        """The put, with a new expiry record if the row has one. `Extend` changes only the record, so that is
        checked too."""
        packed, revision, time_ns = self._record or (None, None, 0)
        is_same, record = condition(False, self._revision), command.read_expiry_record(packed)
        operations: list[command.Operation] = [
            (command.PUT, self.table, self.key, is_same, command.pack_value(value)),
            (command.CHECK, EXPIRY_TABLE, self._record_key, condition(revision is None, revision), None),
        ]
        if record and revision and (record.revision or revision) == self._revision:
            fence = command.CHECK, EXPIRY_TABLE, command.fence_key(self._record_key), (command.ABSENT,), None
            operations += [fence, command.kept_record(record, revision, time_ns)]
        return operations


def scan_bounds(start: str, stop: str, after: str, reverse: bool) -> tuple[str, str]:
    """`start` and `stop`, narrowed to the keys that follow `after` in the direction of the scan."""
    start, stop = text("start", start), text("stop", stop)
    if not (after := text("after", after)):
        return start, stop
    if reverse:
        return start, min(stop or after, after)
    return max(start, after + "\x01"), stop  # the next possible key, since none holds a NUL


def condition(if_absent: bool, if_revision: int | None) -> tuple[object, ...] | None:
    """The condition as a command has it; BadInput if both are given."""
    if if_absent and if_revision is not None:
        raise BadInput("if_absent and if_revision are mutually exclusive")
    if if_absent:
        return (command.ABSENT,)
    return (command.REVISION, if_revision) if if_revision is not None else None


def batch_of(operations: Iterable[Operation | object]) -> command.Command:
    plain: list[command.Operation] = []
    records: dict[int, command.Operation] = {}
    for at, op in enumerate(operations):
        if isinstance(op, Put):
            wanted = condition(op.if_absent, op.if_revision)
            plain.append((command.PUT, op.table, op.key, wanted, command.pack_value(op.value)))
            if op.expires_in is not None:
                records[at] = command.expiry_record(op.table, op.key, op.expires_in)
        elif isinstance(op, Extend):
            plain.append((command.CHECK, op.table, op.key, (command.REVISION, op.if_revision), None))
            records[at] = command.expiry_record(op.table, op.key, op.expires_in, op.if_revision)
        elif isinstance(op, Delete):
            plain.append((command.DELETE, op.table, op.key, condition(False, op.if_revision), None))
        elif isinstance(op, Check):
            wanted = condition(op.if_absent, op.if_revision)
            plain.append((command.CHECK, op.table, op.key, wanted, None))
        else:
            raise BadInput(f"a batch takes Put, Delete, Check and Extend, not {type(op).__name__}")
    return command.batch(plain + command.effective_records(plain, records))
