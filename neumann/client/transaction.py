"""Optimistic, strictly serializable transactions: `await db.transact(function)`.

The function reads the live store, and its writes are buffered. They are committed as one batch, in which each
row that was read is a condition. The leader checks the scanned ranges (replica/ranges.py). Until then the
reads may contradict each other, so they are also validated before a read-only result or an exception is
passed on.

`Attempt` and `Attempts` hold the logic. `Transaction` and its sync twin only call it.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from inspect import isawaitable
from typing import Any, Generic, NamedTuple, TypeVar

from neumann.client import arguments
from neumann.client.arguments import text
from neumann.client.jobs import LEASES, Enqueuing, Job, queue_name
from neumann.client.locks import Held
from neumann.client.models import Codec, M, TypedRow
from neumann.client.rows import Row, condition, scan_bounds
from neumann.errors import BadInput, ConditionFailed, LockLost, OutcomeUnknown, RefusedByState, Unavailable
from neumann.format import command

T = TypeVar("T")
Span = Sequence[str]
"""(table, start, stop); an empty `stop` is the end of the table."""
_PAGE_ROWS = 1000
_BACKOFF_S_MAX, _BACKOFF_FACTOR_MAX = 1.0, 64
_NEXT = "\x01"
"""A key with this suffix is the next possible key, because no key has a NUL."""


class Transactional(Enqueuing):
    """A store with transactions."""

    _timeout_s: float

    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        held: Held | None = None,
        timeout_s: float | None = None,
    ) -> T:
        """Run `function(tx)` as one strictly serializable transaction, and return its result.

        After a conflict the function runs again, so it should have no side effects. Conflicts that last for
        `timeout_s`, by default the store's, raise Unavailable. If the function raises, nothing is written.
        With `held`, it raises LockLost and writes nothing unless that lock is still held."""
        attempts = Attempts(self, held, timeout_s, asyncio.get_running_loop().time)
        while True:
            with attempts.begin() as attempt:
                try:
                    if not isawaitable(running := function(Transaction(attempt))):
                        raise BadInput("the function of a transaction must be async; nothing was written")
                    result = await running
                except Exception as error:
                    if await attempts.finish(attempt, error):
                        raise
                else:
                    if await attempts.finish(attempt):
                        return result

    @abstractmethod
    async def _commit_if(self, plain: command.Command, since: int, spans: Sequence[Span]) -> int:
        """`_commit`, unless a span was written after that index. ConditionFailed is final: no copy of the
        command was applied, or will be."""

    @abstractmethod
    async def _validate(
        self, since: int, spans: Sequence[Span], rows: Sequence[tuple[str, str, int]]
    ) -> bool:
        """Whether no span was written after that index, and each row has its revision, or 0 if absent."""


class BaseTransaction:
    """The methods of a transaction that never wait."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt

    def put(self, table: str, key: str, value: Any, *, expires_in: float | None = None) -> None:
        """Write a row at the commit. With `expires_in`, it is deleted that many seconds afterwards."""
        table, key = text("table", table), text("key", key)
        expiry = None if expires_in is None else command.expiry_record(table, key, expires_in)
        self._attempt.write(table, key, _Write(command.pack_value(value), expiry))

    def delete(self, table: str, key: str) -> None:
        """Remove a row at the commit."""
        self._attempt.write(text("table", table), text("key", key), _Write(None, None))

    def queue(self, name: str) -> TransactionQueue:
        """A queue whose new jobs are added at the commit."""
        return TransactionQueue(self, name)

    def complete(self, job: Job) -> None:
        """Finish a job at the commit, so that this transaction takes effect once for it. If this delivery has
        lost its lease, `transact` raises LockLost and writes nothing."""
        if not isinstance(job, Job) or not job._lease:
            raise BadInput(f"job must be what the block of a queue's take gets, not {job!r:.80}")
        self._attempt.fence(LEASES, job._key, job._lease, job._lost())
        for table, key, _ in job._removal():
            self.delete(table, key)
        self._attempt.completed.append(job)


class TransactionQueue:
    """A queue in a transaction; `tx.queue` returns it."""

    def __init__(self, tx: BaseTransaction, name: str) -> None:
        self._tx, self.name = tx, queue_name(name)

    def put(self, value: Any, delay_s: float = 0) -> str:
        """Add a job at the commit; returns its id. It is due `delay_s` seconds after this call."""
        job_id, row = self._tx._attempt.store._new_job(self.name, value, delay_s)
        self._tx.put(row.table, row.key, row.value)
        return job_id


class BaseTransactionTable(Generic[M]):
    """The methods of a typed table in a transaction that never wait."""

    def __init__(self, tx: Any, name: str, model: type[M]) -> None:
        self._tx, self._codec = tx, Codec(name, model)
        self.name = self._codec.table

    def put(self, key: str, value: M, *, expires_in: float | None = None) -> None:
        """Write a row at the commit."""
        self._tx.put(self.name, key, self._codec.encode(key, value), expires_in=expires_in)

    def delete(self, key: str) -> None:
        """Remove a row at the commit."""
        self._tx.delete(self.name, key)


class TransactionTable(BaseTransactionTable[M]):
    """A typed table in a transaction; `tx.table` returns it."""

    async def get(self, key: str) -> TypedRow[M] | None:
        """The row, or None."""
        return self._codec.optional_row(await self._tx.get(self.name, key))

    def scan(self, **bounds: Any) -> AsyncIterator[TypedRow[M]]:
        """Rows in key order. It takes the keywords of `Transaction.scan`."""
        return (self._codec.row(row) async for row in self._tx.scan(self.name, **bounds))


class Transaction(BaseTransaction):
    """What the function of `Store.transact` gets. Reads include its own writes, as rows with revision 0."""

    def table(self, name: str, model: type[M]) -> TransactionTable[M]:
        """The table with values of a dataclass or a pydantic model, as in `Store.table`."""
        return TransactionTable(self, name, model)

    async def get(self, table: str, key: str) -> Row | None:
        """The row, or None. Reading it again gives the same result."""
        return await self._attempt.get(table, key)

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
    ) -> AsyncIterator[Row]:
        """Rows in key order, with the writes made before the first one is taken. Only the part of the range
        that was iterated over can conflict."""
        scan = Scan(self._attempt, table, start, stop, prefix, after, limit, reverse)
        while not scan.is_done:
            for row in await scan.next_page():
                yield row


class _Write(NamedTuple):
    packed: bytes | None
    expiry: command.Operation | None


class Attempt:
    """What one run of the function has read and written. It ends with its `with` block, or at the commit."""

    def __init__(self, store: Transactional) -> None:
        self.store = store
        self.writes: dict[tuple[str, str], _Write] = {}
        self.spans: list[list[str]] = []
        self.since: int | None = None
        self.requests = 0
        self.completed: list[Job] = []
        self._reads: dict[tuple[str, str], Sequence[Any] | None] = {}
        self._fences: dict[tuple[str, str, int], LockLost] = {}
        self._outages: list[Unavailable] = []
        self._has_ended = False

    def __enter__(self) -> Attempt:
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended = True

    def check_open(self) -> None:
        if self._has_ended:
            raise RefusedByState("this transaction has ended", remedy="use it only inside its function")

    def fence(self, table: str, key: str, revision: int, lost: LockLost) -> None:
        """Unless the row has this revision at the commit, write nothing and raise `lost`, without a retry."""
        self.check_open()
        self._fences[table, key, revision] = lost

    def write(self, table: str, key: str, write: _Write) -> None:
        self.check_open()
        self.writes[table, key] = write

    async def fetch(self, request: Awaitable[T]) -> T:
        """Await a read. Its Unavailable needs no validation, unlike one that the function raises itself."""
        try:
            return await request
        except Unavailable as error:
            self._outages.append(error)
            raise

    async def get(self, table: str, key: str) -> Row | None:
        address = text("table", table), text("key", key)
        self.check_open()
        if address not in self.writes and address not in self._reads:
            self.requests += 1
            self._reads.setdefault(address, await self.fetch(self.store._read(*address, False)))
            self.check_open()
        own = self.writes.get(address)
        packed, revision, time_ns = (own.packed, 0, 0) if own else self._reads[address] or (None, 0, 0)
        return None if packed is None else Row(*address, command.unpack_value(packed), revision, time_ns)

    async def finish(self, error: Exception | None) -> bool:
        """Commit, or only validate the reads if the function raised. False after a conflict."""
        self._has_ended = True
        if isinstance(error, OutcomeUnknown) or error in self._outages:  # neither is retried
            return True
        if await (self._commit() if self.writes and error is None else self._validate()):
            return True
        for (table, key, revision), lost in self._fences.items():
            version = await self.store._read(table, key, False)
            if version is None or version[1] != revision:
                raise lost
        return False

    def _revisions(self) -> dict[tuple[str, str], int]:
        return {address: version[1] if version else 0 for address, version in self._reads.items()}

    async def _validate(self) -> bool:
        if self.requests <= 1 and not self._fences:  # one linearizable read is consistent
            return True
        rows = [(*address, revision) for address, revision in self._revisions().items()]
        return await self.store._validate(self.since or 0, self.spans, [*rows, *self._fences])

    async def _commit(self) -> bool:
        wanted = {row: condition(not at, at or None) for row, at in self._revisions().items()}
        ops: list[command.Operation] = [
            (command.DELETE if packed is None else command.PUT, *address, wanted.pop(address, None), packed)
            for address, (packed, _) in self.writes.items()
        ]
        ops += [(command.CHECK, *address, one, None) for address, one in wanted.items()]
        ops += [(command.CHECK, table, key, (command.REVISION, at), None) for table, key, at in self._fences]
        if records := [write.expiry for write in self.writes.values() if write.expiry]:
            command.check_expiry(await self.store._feature_level())
        await self.store._await_watches()
        plain = command.batch(ops + records)
        try:
            if self.spans:
                await self.store._commit_if(plain, self.since or 0, self.spans)
            else:
                await self.store._commit(plain)
        except ConditionFailed:
            return False
        except BadInput:  # an invalid key or a large value may come from inconsistent reads too
            if await self._validate():
                raise
            return False
        for job in self.completed:
            job._is_done = True
        return True


class Scan:
    """One scan of an attempt. Its span grows with each row that the function takes."""

    def __init__(
        self,
        attempt: Attempt,
        table: str,
        start: str,
        stop: str,
        prefix: str,
        after: str,
        limit: int | None,
        reverse: bool,
    ) -> None:
        attempt.check_open()
        self._attempt, self._table, self._reverse = attempt, text("table", table), bool(reverse)
        start, stop = scan_bounds(start, stop, after, reverse)
        self._start = max(start, text("prefix", prefix))  # with `_stop`, what is left to fetch
        self._stop = min(filter(None, (stop, command.prefix_end(prefix))), default="")
        self._span = [self._table, self._start, self._stop]
        self._is_recorded = False
        self._own = {
            key: write.packed for (name, key), write in attempt.writes.items() if name == self._table
        }
        self._remaining = arguments.count("limit", limit)
        self.is_done = self._remaining is not None and self._remaining <= 0

    async def next_page(self) -> Iterator[Row]:
        attempt, start, stop = self._attempt, self._start, self._stop
        if attempt.since is None:
            index = await attempt.fetch(attempt.store.index())
            attempt.since = min(index, attempt.since or index)  # scans may run concurrently
        count = min(_PAGE_ROWS, (self._remaining or _PAGE_ROWS) + len(self._own))
        attempt.requests += 1
        page = attempt.store._page(self._table, start, stop, "", count, self._reverse, False)
        rows, cursor = await attempt.fetch(page)
        if cursor and self._reverse:
            start = self._stop = cursor
        elif cursor:
            stop = self._start = cursor
        versions = {key: version for key, *version in rows}
        for key, packed in self._own.items():
            if start <= key and (not stop or key < stop):
                versions[key] = [packed, 0, 0]
        return self._rows(versions, (start if self._reverse else stop) if not cursor else None)

    def _rows(self, versions: dict[str, list[Any]], end: str | None) -> Iterator[Row]:
        """`end` is the far bound of the scan, if this is its last page."""
        for key, (packed, revision, time_ns) in sorted(versions.items(), reverse=self._reverse):
            if packed is not None:
                self._cover(key if self._reverse else key + _NEXT)
                yield Row(self._table, key, command.unpack_value(packed), revision, time_ns)
                if self._remaining is not None:
                    self._remaining -= 1
                    if not self._remaining:
                        self.is_done = True
                        return
        if end is not None:
            self._cover(end)
            self.is_done = True

    def _cover(self, bound: str) -> None:
        self._attempt.check_open()
        self._span[1 if self._reverse else 2] = bound
        if not self._is_recorded:
            self._is_recorded = True
            self._attempt.spans.append(self._span)


class Attempts:
    """The attempts of one `transact`. The caller runs its function between `begin` and `finish`."""

    def __init__(
        self, store: Transactional, held: Held | None, timeout_s: float | None, now_s: Callable[[], float]
    ) -> None:
        if held is not None and not isinstance(held, Held):
            raise BadInput(f"held must be what a lock's block gets, not {type(held).__name__}")
        self._store, self._held, self._now_s = store, held, now_s
        self._timeout_s = store._timeout_s if timeout_s is None else arguments.seconds("timeout_s", timeout_s)
        self._first_s = self._begun_s = now_s()
        self._count = 0

    def begin(self) -> Attempt:
        self._begun_s, self._count = self._now_s(), self._count + 1
        attempt = Attempt(self._store)
        if held := self._held:
            message = f"the lock {held.name!r} was lost; the transaction wrote nothing"
            attempt.fence(
                command.LOCK_TABLE, held.name, held.number, LockLost(message, detail={"name": held.name})
            )
        return attempt

    async def finish(self, attempt: Attempt, error: Exception | None = None) -> bool:
        """Whether the function's result or `error` stands. If not, back off before the next attempt."""
        if await attempt.finish(error):
            return True
        now_s = self._now_s()
        if (left_s := self._first_s + self._timeout_s - now_s) <= 0:
            raise Unavailable(
                f"the transaction still conflicts after {self._timeout_s:g} s; nothing was written",
                remedy="read fewer rows that others write, or raise timeout_s",
                detail={"reason": "conflict", "attempts": self._count},
            ) from None
        factor = min(2 ** (self._count - 1), _BACKOFF_FACTOR_MAX)
        longest_s = min(factor * (now_s - self._begun_s), _BACKOFF_S_MAX, left_s)
        await asyncio.sleep(self._store._entropy.randrange(1000) / 1000 * longest_s)
        return False
