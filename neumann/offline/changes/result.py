"""`RowChanges`: the result of a diff or a history.

Both read all that they need before they return. So a gap or corruption is an error before the first
change is yielded, and the result needs no connection to the repository.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Self

from neumann.client.undo.packed_change import PackedChange
from neumann.client.undo.row_change import RowChange
from neumann.errors import BadInput
from neumann.offline.changes.bounds import Bound
from neumann.offline.changes.spool import ChangeList
from neumann.offline.changes.states import packed_change, public_change
from neumann.offline.changes.transactions import SplitTransactions, Transactions


class Extent(NamedTuple):
    """The part of the log that was read, and what the user should know about it."""

    since: Bound
    until: Bound
    cluster_id: str
    notes: tuple[str, ...]


class TransientRows(NamedTuple):
    """The rows of a table that clients created and deleted between the two states of a diff."""

    rows: int
    keys: tuple[str, ...]
    """The first few of them."""
    since: int
    """The index before the first of their deletes."""
    until: int
    """The index of the last of their deletes."""


class RowChanges:
    """An iterator of `RowChange`, made by `Repository.diff` and `Repository.history`.

    It holds disk space in TMPDIR until it is closed or dropped.

    Attributes:
        since: The state that the earlier bound meant.
        until: The state that the later bound meant.
        notes: What you should know, such as a table that has no rows, or a start that was moved.
        transient: By table, the rows that were created and deleted between the two states of a diff. The
            diff does not have them, so its revert does not bring them back.
    """

    def __init__(
        self,
        changes: ChangeList,
        extent: Extent,
        transactions: Transactions,
        transient: Mapping[str, TransientRows],
    ) -> None:
        self.since, self.until, self.cluster_id, self.notes = extent
        self.transient = dict(transient)
        self._count = changes.count
        self._yielded = 0
        self._changes: Iterator[tuple[Any, ...]] | None = changes.read()
        self._transactions: Transactions | None = transactions

    @property
    def is_used_up(self) -> bool:
        """Whether it had changes, and all of them were read."""
        return 0 < self._count == self._yielded

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> RowChange:
        if (plain := self._next_plain()) is None:
            raise StopIteration
        return public_change(plain, self.cluster_id)

    def _packed(self) -> Iterator[PackedChange]:
        """`revert` consumes the remaining changes this way, without decoding their values."""
        while plain := self._next_plain():
            yield packed_change(plain, self.cluster_id)

    def _next_plain(self) -> tuple[Any, ...] | None:
        if self._changes is None:
            raise _closed()
        plain = next(self._changes, None)
        self._yielded += plain is not None
        return plain

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def split_transactions(self, conflicts: Iterable[RowChange] = ()) -> SplitTransactions:
        """Find the transactions and batches of which a revert of these changes undoes only a part.

        Args:
            conflicts: The changes that the revert skips.

        Returns:
            Their number as `entries`, the first few `indexes`, and the writes that stay, by `tables`.
        """
        if self._transactions is None:
            raise _closed()
        return self._transactions.splits(conflicts)

    def close(self) -> None:
        """Release the files. May be called twice."""
        self._changes = None
        self._transactions = None


def _closed() -> BadInput:
    return BadInput("these changes are closed", remedy="read them inside the `with` block")
