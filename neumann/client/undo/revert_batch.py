"""The conditional writes of a revert, and the changes that they make."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from neumann.client.rows import condition, row_of
from neumann.client.undo.packed_change import PackedChange
from neumann.client.undo.revert_check import Current, reverted_record
from neumann.client.undo.revert_rules import has_passed, is_same_write
from neumann.client.undo.row_change import RowChange
from neumann.errors import TooLarge
from neumann.format import command, limits
from neumann.format.command import CHECK, DELETE, EXPIRY_TABLE, PUT

OPERATIONS_BYTES_MAX = limits.COMMAND_BYTES_MAX - 32  # The rest is for the command's other fields.
_IF_ABSENT = condition(True, None)


class Step(NamedTuple):
    """The write that reverts one change, if the row is still `current`. A `value` of None deletes the row."""

    change: PackedChange
    current: Current | None
    value: bytes | None
    keeps_expiry: bool

    @property
    def size(self) -> int:
        """A lower bound on its bytes in a batch."""
        return len(self.change.table) + len(self.change.key) + len(self.value or b"")

    @property
    def restored_expiry_ns(self) -> int | None:
        """The expiry time that it gives back to the row."""
        return None if self.keeps_expiry else self.change.before_expires_ns

    def own_change(self, index: int, now_ns: int) -> RowChange:
        """Return the change that this step makes in the entry with this index."""
        change, current, value, keeps_expiry = self
        table, key = change.table, change.key
        before = after = before_expires_ns = after_expires_ns = None
        postponed_ns = 0
        if current is not None:
            before = row_of(table, key, current[:3])
            before_expires_ns, postponed_ns = _expiry_of(current, change)
        if value is not None and not has_passed(self.restored_expiry_ns, now_ns):
            after = row_of(table, key, (value, index, now_ns))
            after_expires_ns = before_expires_ns if keeps_expiry else change.before_expires_ns
        writes = 1
        return RowChange(  # Keywords would double the cost of this call.
            table,
            key,
            before,
            after,
            before_expires_ns,
            after_expires_ns,
            change.cluster_id,
            writes,
            index,
            now_ns,
            postponed_ns,
        )


def _expiry_of(current: Current, change: PackedChange) -> tuple[int | None, int]:
    """Return a row's expiry time, and the part that restores have added, which only the change knows."""
    if current.expires_ns is None:
        return None, 0
    if is_same_write(current, change) and change.after_expires_ns is not None:
        return change.after_expires_ns, change.after_expires_ns - current.expires_ns
    if current.expires_ns + change.before_postponed_ns == change.before_expires_ns:
        return change.before_expires_ns, change.before_postponed_ns
    return current.expires_ns, 0


def batch_of_steps(steps: Iterable[Step], now_ns: int, guards_permanent: bool) -> command.Command:
    """`Extend` changes only the expiry record, so each record has a condition too. For a permanent row, that
    takes one more operation, which is added only with `guards_permanent`."""
    operations: list[command.Operation] = []
    records: list[command.Operation] = []
    for step in steps:
        change, current, value, keeps_expiry = step
        table, key = change.table, change.key
        expires_ns = step.restored_expiry_ns
        same_row = _IF_ABSENT if current is None else condition(False, current.revision)
        same_record = None
        if current is not None and (guards_permanent or current.expires_ns is not None):
            same_record = condition(current.record_revision is None, current.record_revision)
        record = None
        if value is None or has_passed(expires_ns, now_ns):
            operations.append((DELETE, table, key, same_row, None))
        else:
            operations.append((PUT, table, key, same_row, value))
            if expires_ns is not None:
                record = reverted_record(table, key, expires_ns, now_ns)
            elif keeps_expiry and current is not None and (record := current.kept_record):
                fence = command.fence_key(command.expiry_key(table, key))
                operations.append((CHECK, EXPIRY_TABLE, fence, _IF_ABSENT, None))
        if record is not None:
            records.append((PUT, EXPIRY_TABLE, command.expiry_key(table, key), same_record, record))
        elif same_record is not None:
            operations.append((CHECK, EXPIRY_TABLE, command.expiry_key(table, key), same_record, None))
    operations += records  # The leader looks for expiry records at the end of a batch.
    size = len(command.pack_value(operations))
    if size > OPERATIONS_BYTES_MAX:
        raise TooLarge(f"a batch of {size} bytes is too large", detail={"limit": OPERATIONS_BYTES_MAX})
    return command.batch(operations)
