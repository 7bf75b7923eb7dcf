"""Finds an application's own rows in the reserved table of the locks, so that a revert can warn of them.

A diff and a history leave that table out, because a revert must not touch a lock. But the store accepts any
write to it. A lock always has an expiry, so a permanent row there belongs to an application.
"""

from collections.abc import Collection, Iterator

from neumann.client.undo.change import Change, RowState, kind_between
from neumann.format.command import LOCK_TABLE, row_key
from neumann.offline.changes.selection import RowSelection
from neumann.offline.changes.states import read_state, record_address
from neumann.offline.changes.trace import AppliedEntry

_LOCK_PREFIX = row_key(LOCK_TABLE, "")
_KEYS_LISTED = 5


def keys_without_lease(written: Collection[str]) -> list[str]:
    """Return the keys in the table of the locks that an entry with these addresses writes as plain rows.

    Taking, releasing and expiring a lock also write its expiry record, so real locks need no lookup.
    """
    keys = [address.removeprefix(_LOCK_PREFIX) for address in written if address.startswith(_LOCK_PREFIX)]
    return [key for key in keys if record_address(LOCK_TABLE, key) not in written]


def reserved_changes(entry: AppliedEntry, selection: RowSelection) -> Iterator[Change]:
    """Yield an entry's changes of permanent rows that would be selected if their table had another name."""
    for key in keys_without_lease(entry.written):
        if selection.leaves_out(LOCK_TABLE, key):
            before = read_state(entry.before, entry.history, LOCK_TABLE, key)
            after = RowState(*entry.written[row_key(LOCK_TABLE, key)])
            if _is_permanent(before) or _is_permanent(after):  # An operator may have deleted a real lock.
                kind = kind_between(before, after)
                yield Change(LOCK_TABLE, key, before, after, kind, 1, entry.index, entry.time_ns)


def _is_permanent(state: RowState) -> bool:
    return state.packed is not None and state.expires_ns is None


class LeftOut:
    """Counts the changes of such rows that a diff or a history leaves out, and keeps the first few keys."""

    def __init__(self) -> None:
        self._count = 0
        self._keys: list[str] = []

    def add(self, change: Change) -> None:
        self._count += 1
        if len(self._keys) < _KEYS_LISTED and change.key not in self._keys:
            self._keys.append(change.key)

    def warnings(self) -> list[str]:
        """Return one warning, or none if nothing was left out."""
        if not self._count:
            return []

        changes = (
            "1 change of a permanent row"
            if self._count == 1
            else f"{self._count:,} changes of permanent rows"
        )
        return [
            f"this leaves out {changes} in the table {LOCK_TABLE}, whose name is reserved, such as"
            f" {', '.join(map(repr, self._keys))}. Read their old values from a past state, with export or"
            " Repository.open_at, and keep such rows in another table."
        ]
