"""`update` and `increment` in a transaction."""

from collections.abc import Callable
from datetime import timedelta
from types import EllipsisType
from typing import Any

from neumann.client.arguments import call_plain
from neumann.client.transactions.attempt import TransactionAttempt
from neumann.client.transactions.own_writes import BufferedWrite
from neumann.client.writes import BaseUpdate
from neumann.format.command import EXPIRY_TABLE


class BufferedUpdate(BaseUpdate):
    """One `update` or `increment` in a transaction: await `read`, and then call `apply`.

    `apply` never waits, so none of several concurrent updates of one row is lost.
    """

    def __init__(
        self,
        attempt: TransactionAttempt,
        table: str,
        key: str,
        keep_expiry: bool | None,
        expires_in: float | timedelta | EllipsisType | None,
    ) -> None:
        super().__init__(table, key, keep_expiry, expires_in)
        self._attempt = attempt

    async def read(self) -> None:
        """Read the row, and also its expiry record unless the update replaces the expiry."""
        attempt = self._attempt
        row = await attempt.get(self.table, self.key)
        if row is None or not row.revision or not self._record_key:  # A buffered put has revision 0.
            return

        if self._refuses_expiring:
            # This read is no condition of the commit, or a batch would hold only half as many updates.
            read = attempt.transport.read(EXPIRY_TABLE, self._record_key, stale=False)
            self._record = await attempt.fetch(read)
        else:
            await attempt.get(EXPIRY_TABLE, self._record_key)
            self._record = attempt.reads[EXPIRY_TABLE, self._record_key]

    def apply[T](self, function: Callable[[Any], T]) -> T:
        """Buffer `function(value)` as the row's new value, and return it."""
        attempt = self._attempt
        row = attempt.current_row(self.table, self.key)
        self._revision = row.revision if row else None
        value = call_plain(function, row.value if row else None)

        # If the transaction has already put this row, the expiry to keep is that of its put.
        own_write = attempt.writes.get((self.table, self.key))
        expiry = own_write.expiry if own_write and row and self._record_key else self._expiry()
        self._check_expiry_allowed(expiry)
        attempt.write(self.table, self.key, BufferedWrite(self._pack(value), expiry))
        return value
