"""Transactions without asyncio. The function runs in the calling thread. client/attempt.py has the logic."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TypeVar, Unpack

from neumann.client import arguments
from neumann.client.attempt import Attempts, Scan
from neumann.client.held import Held
from neumann.client.models import M, TypedRow
from neumann.client.rows import Row
from neumann.client.transaction import BaseTransaction, BaseTransactionTable, Bounds
from neumann.sync.transport import BlockingTransport, finish

T = TypeVar("T")


def transact(
    transport: BlockingTransport,
    function: Callable[[SyncTransaction], T],
    held: Held | None,
    timeout_s: float | None,
) -> T:
    attempts = Attempts(transport, held, timeout_s)
    while True:
        with attempts.begin() as attempt:
            try:
                result = arguments.call_plain(function, SyncTransaction(attempt))
            except Exception as error:
                if finish(attempt.finish(error)):
                    raise
            else:
                if finish(attempt.finish()):
                    return result
        transport.wait(asyncio.sleep(attempts.backoff_s()))


class SyncTransaction(BaseTransaction):
    """What the function of `neumann.sync.Store.transact` gets.

    Reads include its own writes, as rows with revision 0."""

    def table(self, name: str, model: type[M]) -> SyncTransactionTable[M]:
        """Use a table with values of a model in this transaction.

        Args:
            name: The name of the table.
            model: A dataclass or a pydantic model.

        Returns:
            The typed table.

        Raises:
            BadInput: The model is of another kind.
        """
        return SyncTransactionTable(self, name, model)

    def get(self, table: str, key: str) -> Row | None:
        """Read one row. It then stays the same for this transaction, except for its own writes.

        Args:
            table: The name of the table.
            key: The key of the row.

        Returns:
            The row, or None if there is none.

        Raises:
            RefusedByState: The transaction has ended.
            Unavailable: The store is closed, or did not respond in time.
        """
        return finish(self._attempt.get(table, key))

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
        """Iterate over rows in key order.

        They include the writes that this transaction made before it took the first row. Only the part of the
        range that was iterated over can conflict.

        Args:
            table: The name of the table.
            start: The lowest key, inclusive.
            stop: The end of the range, exclusive.
            prefix: Include only the keys that start with it.
            after: Resume after this key, in either direction.
            limit: The maximum number of rows.
            reverse: Go from the highest key to the lowest.

        Yields:
            The rows in the range.

        Raises:
            RefusedByState: The transaction has ended.
            Unavailable: The store is closed, or did not respond in time.
        """
        scan = Scan(self._attempt, table, start, stop, prefix, after, limit, reverse)
        while not scan.is_done:
            yield from finish(scan.next_page())


class SyncTransactionTable(BaseTransactionTable[M]):
    """A typed table in a sync transaction. `tx.table` returns it."""

    _tx: SyncTransaction

    def get(self, key: str) -> TypedRow[M] | None:
        """Read one row. It then stays the same for this transaction, except for its own writes.

        Args:
            key: The key of the row.

        Returns:
            The row, or None if there is none.

        Raises:
            ModelMismatch: A value does not fit the model.
            RefusedByState: The transaction has ended.
            Unavailable: The store is closed, or did not respond in time.
        """
        return self._codec.optional_row(self._tx.get(self.name, key))

    def scan(self, **bounds: Unpack[Bounds]) -> Iterator[TypedRow[M]]:
        """Iterate over rows in key order.

        They include the writes that this transaction made before it took the first row. Only the part of the
        range that was iterated over can conflict.

        Args:
            **bounds: `start`, `stop`, `prefix`, `after`, `limit` and `reverse`, as in `tx.scan`.

        Yields:
            The rows in the range.

        Raises:
            ModelMismatch: A value does not fit the model.
            RefusedByState: The transaction has ended.
            Unavailable: The store is closed, or did not respond in time.
        """
        return map(self._codec.row, self._tx.scan(self.name, **bounds))
