"""Transactions for neumann.sync. The function runs in the calling thread; transaction.py has the logic."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from inspect import iscoroutine
from typing import Any, TypeVar

from neumann.client.locks import Held
from neumann.client.models import M, TypedRow
from neumann.client.rows import Row
from neumann.client.store import Store
from neumann.client.transaction import Attempt, Attempts, BaseTransaction, BaseTransactionTable, Scan
from neumann.env.clock import RealClock
from neumann.errors import BadInput
from neumann.format.times import NS_PER_S

T = TypeVar("T")


class SyncTransactionTable(BaseTransactionTable[M]):
    """A `TransactionTable` without `await`."""

    def get(self, key: str) -> TypedRow[M] | None:
        return self._codec.optional_row(self._tx.get(self.name, key))

    def scan(self, **bounds: Any) -> Iterator[TypedRow[M]]:
        return map(self._codec.row, self._tx.scan(self.name, **bounds))


class SyncTransaction(BaseTransaction):
    """What the function of `neumann.sync.Store.transact` gets: a Transaction without `await`."""

    def __init__(self, attempt: Attempt, store: BlockingTransactions) -> None:
        super().__init__(attempt)
        self._run = store._run

    def table(self, name: str, model: type[M]) -> SyncTransactionTable[M]:
        """See neumann.Transaction.table."""
        return SyncTransactionTable(self, name, model)

    def get(self, table: str, key: str) -> Row | None:
        """See neumann.Transaction.get."""
        return self._run(self._attempt.get(table, key))

    def scan(
        self,
        table: str,
        *,
        start: str = "",
        stop: str = "",
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
    ) -> Iterator[Row]:
        """See neumann.Transaction.scan."""
        scan = Scan(self._attempt, table, start, stop, prefix, after, limit, reverse)
        while not scan.is_done:
            yield from self._run(scan.next_page())


class BlockingTransactions:
    """A base of neumann.sync.Store."""

    _store: Store

    def transact(
        self,
        function: Callable[[SyncTransaction], T],
        *,
        held: Held | None = None,
        timeout_s: float | None = None,
    ) -> T:
        """See neumann.Store.transact. `function` runs in the calling thread."""
        attempts = Attempts(self._store, held, timeout_s, lambda: RealClock.monotonic_ns() / NS_PER_S)
        while True:
            with attempts.begin() as attempt:
                try:
                    result = function(SyncTransaction(attempt, self))
                    if iscoroutine(result):
                        result.close()
                        raise BadInput("the function of a sync transaction is async; nothing was written")
                except Exception as error:
                    if self._run(attempts.finish(attempt, error)):
                        raise
                else:
                    if self._run(attempts.finish(attempt)):
                        return result

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        raise NotImplementedError
