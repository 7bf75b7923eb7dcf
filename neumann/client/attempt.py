"""The logic of optimistic, strictly serializable transactions. transaction.py has their API.

The function reads the live store, and its writes are buffered. They are committed as one batch, in which each
row that was read is a condition. The leader checks the scanned ranges (replica/ranges.py). Until then the
reads may contradict each other, so they are also validated before a read-only result or an exception is
passed on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from neumann.client import arguments
from neumann.client.arguments import text
from neumann.client.held import Held
from neumann.client.jobs import Claim
from neumann.client.lifetime import Lifetime
from neumann.client.reads import NEXT, PAGE_ROWS, read_page, scan_bounds
from neumann.client.row_cache import MISS, Version
from neumann.client.rows import Row, condition, revision_of, row_of
from neumann.client.transport import Address, Scanned, Transport
from neumann.client.watch import newest_index
from neumann.client.writes import longest_backoff_s
from neumann.errors import (
    BadInput,
    ConditionFailed,
    Forbidden,
    LockLost,
    OutcomeUnknown,
    RefusedByState,
    Unavailable,
)
from neumann.format import command

T = TypeVar("T")


class Write(NamedTuple):
    """A buffered put with its expiry record, or a delete if `packed` is None."""

    packed: bytes | None
    expiry: command.Operation | None = None

    @property
    def version(self) -> Version:
        """The row as the transaction itself reads it."""
        return None if self.packed is None else (self.packed, 0, 0)


@dataclass
class Span:
    """The part of a range that a scan has iterated over. An empty `stop` is the end of the table."""

    table: str
    start: str
    stop: str


class Attempts:
    """The attempts of one `transact`."""

    def __init__(self, transport: Transport, held: Held | None, timeout_s: float | None) -> None:
        if held is not None and not isinstance(held, Held):
            raise BadInput(f"held must be what a lock's block gets, not {type(held).__name__}")
        self._transport = transport
        self._context = transport.context
        self._lifetime = transport.lifetime()
        self._held = held
        self._timeout_s = self._context.timeout_s
        if timeout_s is not None:
            self._timeout_s = arguments.seconds("timeout_s", timeout_s)
        self._begun_s = self._context.monotonic_s()
        self._deadline_s = self._begun_s + self._timeout_s
        self._count = 0

    def begin(self) -> Attempt:
        """Return the next attempt. The caller runs the function, and then calls `Attempt.finish`."""
        self._lifetime.check()
        self._begun_s = self._context.monotonic_s()
        self._count += 1
        attempt = Attempt(self._transport, self._lifetime)
        if held := self._held:
            message = f"the lock {held.name!r} was lost; the transaction wrote nothing"
            lost = LockLost(message, detail={"name": held.name})
            attempt.fence(command.LOCK_TABLE, held.name, held.number, lost)
        return attempt

    def backoff_s(self) -> float:
        """Return the pause after a conflict. Raise Unavailable if the time is up."""
        now_s = self._context.monotonic_s()
        if now_s >= self._deadline_s:
            raise Unavailable(
                f"the transaction still conflicts after {self._timeout_s:g} s; nothing was written",
                remedy="read fewer rows that others write, or raise timeout_s",
                detail={"reason": "conflict", "attempts": self._count},
            )
        longest_s = longest_backoff_s(self._count, now_s - self._begun_s)
        return self._context.jitter_s(min(longest_s, self._deadline_s - now_s))


class Attempt:
    """What one run of the function has read and written. It ends with its `with` block, or at the commit."""

    def __init__(self, transport: Transport, lifetime: Lifetime) -> None:
        self.transport = transport
        self.writes: dict[Address, Write] = {}
        self.spans: list[Span] = []
        self.since: int | None = None
        self.requests = 0
        self.completed: list[Claim] = []
        self._lifetime = lifetime
        self._reads: dict[Address, Version] = {}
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
        self._lifetime.check()

    def fence(self, table: str, key: str, revision: int, lost: LockLost) -> None:
        """Unless the row has this revision at the commit, write nothing and raise `lost`, without a retry."""
        self.check_open()
        self._fences[table, key, revision] = lost

    def write(self, table: str, key: str, write: Write) -> None:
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
        table = text("table", table)
        key = text("key", key)
        address = table, key
        self.check_open()
        if address not in self.writes and address not in self._reads:
            self.requests += 1
            version = await self.fetch(self.transport.read(table, key, False))
            self._reads.setdefault(address, version)  # A concurrent read of this row may have been faster.
            self.check_open()
        own = self.writes.get(address)
        return row_of(table, key, own.version if own else self._reads[address])

    async def finish(self, error: Exception | None = None) -> bool:
        """Commit, or only validate the reads if the function raised. Return False after a conflict."""
        self._has_ended = True
        if isinstance(error, OutcomeUnknown) or error in self._outages:  # Neither is retried.
            return True
        self._lifetime.check()
        if await (self._commit() if self.writes and error is None else self._validate()):
            return True
        for (table, key, revision), lost in self._fences.items():
            if revision_of(await self.transport.read(table, key, False)) != revision:
                raise lost
        return False

    async def _validate(self) -> bool:
        if self.requests <= 1 and not self._fences:  # One linearizable read is consistent.
            return True
        rows = [(table, key, revision_of(version)) for (table, key), version in self._reads.items()]
        rows += self._fences
        if not self.spans and self._are_current(rows):
            return True
        with _needing_transactions():
            return bool(await self.transport.request("validate", (*self._scanned(), rows)))

    def _are_current(self, rows: Sequence[tuple[str, str, int]]) -> bool:
        """Return whether linearizable reads that need no request confirm every revision.

        A revision never returns, so each row had it from its first read until this one, and all of them had
        theirs when this call began. An absence can return, so only the node can confirm it."""
        for table, key, revision in rows:
            version = self.transport.peek(table, key, False)
            if version is MISS or version is None or revision_of(version) != revision:
                return False
        return True

    async def _commit(self) -> bool:
        records = [write.expiry for write in self.writes.values() if write.expiry]
        if records:
            command.check_expiry(await self.transport.feature_level())
        plain = command.batch(self._operations() + records)
        try:
            if self.spans:
                with _needing_transactions():
                    await self.transport.commit(plain, self._scanned())
            else:
                await self.transport.commit(plain)
        except ConditionFailed:
            return False
        except BadInput:  # An invalid key or a large value may come from inconsistent reads too.
            if await self._validate():
                raise
            return False
        for claim in self.completed:
            claim.is_completed = True
        return True

    def _operations(self) -> list[command.Operation]:
        """Return the writes, with a condition for each row that was read and for each fence."""
        conditions = {
            address: condition(version is None, revision_of(version) or None)
            for address, version in self._reads.items()
        }
        operations: list[command.Operation] = []
        for address, write in self.writes.items():
            code = command.DELETE if write.packed is None else command.PUT
            operations.append((code, *address, conditions.pop(address, None), write.packed))
        for address, is_same in conditions.items():
            operations.append((command.CHECK, *address, is_same, None))
        for table, key, revision in self._fences:
            operations.append((command.CHECK, table, key, (command.REVISION, revision), None))
        return operations

    def _scanned(self) -> Scanned:
        return Scanned(self.since or 0, [(span.table, span.start, span.stop) for span in self.spans])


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
        self._attempt = attempt
        self._table = text("table", table)
        self._reverse = bool(reverse)
        start, stop = scan_bounds(start, stop, after, reverse)
        # These two are the bounds of what is left to fetch.
        self._start = max(start, text("prefix", prefix))
        self._stop = min(filter(None, (stop, command.prefix_end(prefix))), default="")
        self._span = Span(self._table, self._start, self._stop)
        self._is_recorded = False
        self._own = {key: write for (name, key), write in attempt.writes.items() if name == self._table}
        self._remaining = arguments.count("limit", limit)
        self.is_done = self._remaining is not None and self._remaining <= 0

    async def next_page(self) -> Iterator[Row]:
        attempt = self._attempt
        attempt.check_open()
        if attempt.since is None:
            index = await attempt.fetch(newest_index(attempt.transport))
            attempt.since = min(index, attempt.since or index)  # Scans may run concurrently.
        start = self._start
        stop = self._stop
        limit = min(PAGE_ROWS, (self._remaining or PAGE_ROWS) + len(self._own))
        attempt.requests += 1
        page = await attempt.fetch(
            read_page(
                attempt.transport, self._table, start=start, stop=stop, limit=limit, reverse=self._reverse
            )
        )
        end = None
        if not page.cursor:
            end = start if self._reverse else stop
        elif self._reverse:
            start = self._stop = page.cursor
        else:
            stop = self._start = page.cursor
        versions: dict[str, Version] = {key: version for key, *version in page.rows}
        for key, write in self._own.items():
            if start <= key and (not stop or key < stop):
                versions[key] = write.version
        return self._rows(versions, end)

    def _rows(self, versions: dict[str, Version], end: str | None) -> Iterator[Row]:
        """Yield the rows of a page. `end` is the far bound of the scan, if this is its last page."""
        for key in sorted(versions, reverse=self._reverse):
            row = row_of(self._table, key, versions[key])
            if row is None:
                continue
            self._cover(key if self._reverse else key + NEXT)
            yield row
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
        if self._reverse:
            self._span.start = bound
        else:
            self._span.stop = bound
        if not self._is_recorded:
            self._is_recorded = True
            self._attempt.spans.append(self._span)


@contextmanager
def _needing_transactions() -> Iterator[None]:
    """Explain how a node before release 0.4.0 refuses a method. Only its wording tells that case apart."""
    try:
        yield
    except (BadInput, Forbidden) as error:
        if "is not a method of this server" not in error.message and "an unknown method" not in error.message:
            raise
        raise RefusedByState(
            "a node is too old for this transaction; nothing was written",
            remedy="upgrade every node to release 0.4.0 or later",
            detail={"reason": "node_too_old"},
        ) from error
