"""Implements `update_all` and `delete_all`, which go through the selected rows in key order (bulk.py).

A batch fails if one of its rows has changed since it was read. It is then cut at the rows that others have
changed, and each of those gets an `update` of its own. So a busy row never makes the others start again.

A sweep works in steps, so that the async and the sync store can each run the application's callbacks between
them. Only the calling task or thread uses it.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import groupby
from types import MappingProxyType
from typing import Any, NamedTuple

from neumann.client import arguments, reads, writes
from neumann.client.find import PageReader, StoredRow
from neumann.client.rows import revision_of
from neumann.client.transport import Scanned, Transport
from neumann.client.typed.bulk import Batch, halves, leaves_doubt, name_row, report
from neumann.client.typed.plain import AnyCodec
from neumann.client.typed.records import record
from neumann.client.watch import newest_index
from neumann.errors import BadInput, ConditionFailed
from neumann.format import command
from neumann.format.command import EXPIRY_TABLE, pack_value, unpack_value

EVERY_ROW: Mapping[str, Any] = MappingProxyType({})
"""The default of `where`. None or an empty dict is refused, because it usually comes from an unset filter."""


class Selection:
    """Reads the rows that `where`, `prefix` and `after` select, a page at a time and in key order."""

    def __init__(
        self, transport: Transport, codec: AnyCodec[Any], where: Mapping[str, Any], prefix: str, after: str
    ) -> None:
        is_empty = where is None or (isinstance(where, Mapping) and not where)
        if is_empty and where is not EVERY_ROW:
            raise BadInput("where is empty", remedy="to select every row, leave it out")

        self.is_at_end = False
        self._transport = transport
        self._table = codec.table
        self._prefix = arguments.selecting_prefix(prefix)
        self._start, _ = reads.scan_bounds(self._prefix, "", after, reverse=False)
        self._finding = None
        if where is not EVERY_ROW:
            search = codec.search(where).within_keys(self._start, command.prefix_end(self._prefix))
            self._finding = PageReader(transport, search, limit=None)

    @property
    def has_condition(self) -> bool:
        return self._finding is not None

    async def read(self) -> Sequence[StoredRow]:
        """Read the next page, which may be empty. Call this only until `is_at_end`."""
        if self._finding is not None:
            rows, _ = await self._finding.read()
            self.is_at_end = self._finding.is_at_end
            return rows

        page = await reads.read_page(self._transport, self._table, start=self._start, prefix=self._prefix)
        self._start = page.cursor
        self.is_at_end = not page.cursor
        return page.rows

    def still_matches(self, key: str, stored: bytes) -> bool:
        """Return whether `where` also selects this later value of a row that it has selected."""
        if self._finding is None:
            return True
        search = self._finding.search
        return any(query.matches(key, stored) for query in search.one_of.queries(search.query))


class _Change(NamedTuple):
    """What replaces one revision of a row. `packed` is None for a delete."""

    key: str
    revision: int
    packed: bytes | None


class _Unchanged(Exception):
    """The row needs no write."""


class ContendedRow(writes.Update):
    """The `update` of a row that has changed since a sweep read it. Its function is `change`."""

    def __init__(self, transport: Transport, table: str, key: str, sweep: Sweep) -> None:
        super().__init__(transport, table, key, keep_expiry=True, expires_in=...)
        self._sweep = sweep

    def change(self, value: Any) -> bytes | None:
        stored = pack_value(value)
        if self._revision is None or not self._sweep.selection.still_matches(self.key, stored):
            raise _Unchanged
        return self._sweep.replacement(self.key, stored)

    def _pack(self, value: bytes) -> bytes:
        return value

    def _command(self, value: bytes | None) -> command.Command:
        if value is None:
            return command.delete(self.table, self.key, (command.REVISION, self._revision))
        return super()._command(value)


class Sweep:
    """The steps that `update_all` and `delete_all` share. `run` shows their order.

    Attributes:
        count: The number of rows that were written or deleted.
    """

    def __init__(
        self,
        transport: Transport,
        codec: AnyCodec[Any],
        *,
        where: Mapping[str, Any],
        prefix: str,
        progress: Callable[[int], None] | None,
        after: str = "",
    ) -> None:
        arguments.check_callback("progress", progress)
        self.count = 0
        self.selection = Selection(transport, codec, where, prefix, after)
        self._transport = transport
        self._lifetime = transport.lifetime()
        self._codec = codec
        self._progress = progress

        self._unseen: deque[StoredRow] = deque()  # The rest of the current page.
        self._pending: deque[list[_Change] | str] = deque()  # Batches, and the keys of contended rows.
        self._last_seen = after
        self._last_finished = after  # No row up to this key is left to write.
        self._last_sent = ""  # The last key of the write in flight, if there is one.
        self._has_conflicted = False

    # --- what a subclass decides -----------------------------------------------------------------

    def collect_batch(self) -> None:
        """Take at least one row from `_unseen`, and put the changes of those rows into `_pending`."""
        raise NotImplementedError

    def replacement(self, key: str, stored: bytes) -> bytes | None:
        """Return a row's new packed value, or None to delete it. Raise _Unchanged to leave it."""
        raise NotImplementedError

    async def _operations(self, changes: list[_Change]) -> tuple[list[command.Operation], Scanned | None]:
        """Return the batch that makes these changes, and any ranges that must be unchanged for it."""
        raise NotImplementedError

    def _how_far(self, last_in_doubt: str) -> tuple[str, dict[str, object]]:
        """Return the text and the detail for an error. `last_in_doubt` is a key, or "" without a doubt."""
        raise NotImplementedError

    async def _before_read(self) -> None:
        """Do what precedes the read of each page."""

    async def _after_write(self) -> None:
        """Do what follows each successful write."""

    # --- the steps -------------------------------------------------------------------------------

    async def run(self) -> int:
        """Do all steps for an async store, and return `count`."""
        with self.reporting():
            while await self.read():
                self.collect_batch()
                while row := await self.write():
                    with self.updating(row):
                        await row.run(row.change)
                self.end_batch()
        return self.count

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Make an error of the block say how far the call has come."""
        try:
            yield
        except BaseException as error:
            report(error, *self._how_far(self._last_sent if leaves_doubt(error) else ""))
            raise

    async def read(self) -> bool:
        """Read a page unless the current one has more rows. Return whether any row is left."""
        while not self._unseen and not self.selection.is_at_end:
            self._lifetime.check()
            await self._before_read()
            self._unseen.extend(await self.selection.read())
        return bool(self._unseen)

    async def write(self) -> ContendedRow | None:
        """Write the batch up to its next contended row, and return that. Return None at its end."""
        while self._pending:
            part = self._pending.popleft()
            if isinstance(part, str):
                return ContendedRow(self._transport, self._codec.table, part, self)
            self._pending.extendleft(reversed(await self._write_or_split(part)))

        if self.count:
            await self._after_write()
        return None

    @contextmanager
    def updating(self, row: ContendedRow) -> Iterator[None]:
        """Account for the update of a contended row, which the block runs."""
        self._last_sent = row.key
        with suppress(_Unchanged):
            yield
            self.count += 1
        self._last_finished = row.key
        self._last_sent = ""

    def end_batch(self) -> None:
        self._last_finished = self._last_seen
        if self._progress is not None:
            self._progress(self.count)

    async def _write_or_split(self, changes: list[_Change]) -> Sequence[list[_Change] | str]:
        """Commit the changes as one batch. If it is refused, return the parts to write instead."""
        operations, scanned = await self._operations(changes)
        self._lifetime.check()
        self._last_sent = changes[-1].key
        try:
            await self._transport.commit(command.batch(operations), scanned)
        except ConditionFailed:
            self._last_sent = ""
            self._has_conflicted = True
            if scanned is not None:  # The conflict may be with another row.
                return [changes]
            return await self._cut_at_conflicts(changes)
        except BadInput as error:
            self._last_sent = ""
            if len(changes) > 1:
                return halves(changes)
            name_row(error, self._codec.table, changes[0].key)
            raise

        self.count += len(changes)
        self._last_finished = changes[-1].key
        self._last_sent = ""
        return ()

    async def _cut_at_conflicts(self, changes: list[_Change]) -> Sequence[list[_Change] | str]:
        """Return the keys of the rows that others have changed, and the batches between them."""
        if len(changes) == 1:
            return [changes[0].key]

        addresses = [(self._codec.table, change.key) for change in changes]
        versions = await self._transport.read_many(addresses, stale=False)
        outdated = {
            change.key
            for change, version in zip(changes, versions, strict=True)
            if revision_of(version) != change.revision
        }
        if not outdated:  # An expiry record was not as expected, or the leader is about to expire a row.
            return halves(changes)

        parts: list[list[_Change] | str] = []
        for is_outdated, group in groupby(changes, lambda change: change.key in outdated):
            run = list(group)
            parts += [change.key for change in run] if is_outdated else [run]
        return parts


class DeleteAll(Sweep):
    """One `delete_all`."""

    def collect_batch(self) -> None:
        changes = [_Change(key, revision, None) for key, _, revision, _ in self._unseen]
        self._unseen.clear()
        self._pending.append(changes)
        self._last_seen = changes[-1].key

    def replacement(self, key: str, stored: bytes) -> None:
        return None

    async def _operations(self, changes: list[_Change]) -> tuple[list[command.Operation], None]:
        table = self._codec.table
        # Without `where`, a row is deleted whatever was written to it meanwhile.
        is_conditional = self.selection.has_condition
        deletes: list[command.Operation] = [
            (command.DELETE, table, key, (command.REVISION, revision) if is_conditional else None, None)
            for key, revision, _ in changes
        ]
        return deletes, None

    def _how_far(self, last_in_doubt: str) -> tuple[str, dict[str, object]]:
        doubt = ", and perhaps one more batch" if last_in_doubt else ""
        return f"delete_all stopped after deleting {self.count} rows{doubt}", {"deleted": self.count}


class UpdateAll(Sweep):
    """One `update_all`.

    At first, the leader checks that nobody has written to a batch's range of keys or to any expiry record,
    as it does for the scans of a transaction. That costs nothing for each row. Once that check has failed,
    each row and its expiry record are conditions instead, which other writes do not disturb.
    """

    def __init__(
        self, transport: Transport, codec: AnyCodec[Any], function: Callable[[Any], Any], **options: Any
    ) -> None:
        arguments.check_callable("function", function)
        super().__init__(transport, codec, **options)
        self._function = function
        self._index_before_page = 0

    async def _before_read(self) -> None:
        if not self._has_conflicted:
            self._index_before_page = await newest_index(self._transport)

    def collect_batch(self) -> None:
        """Call the function for the next rows, until they fill a batch or the page ends."""
        batch = Batch[_Change](self._transport.context.monotonic_s)
        is_full = False
        while self._unseen and not is_full:
            key, stored, revision, _ = self._unseen.popleft()
            self._last_seen = key
            try:
                packed = self.replacement(key, stored)
            except _Unchanged:
                is_full = batch.is_due()
            else:
                is_full = batch.add(_Change(key, revision, packed), len(packed))

        if batch.rows:
            self._pending.append(batch.rows)

    def replacement(self, key: str, stored: bytes) -> bytes:
        try:
            value = self._apply(self._function, key, stored)
            packed = pack_value(value)
        except Exception as error:
            name_row(error, self._codec.table, key)
            raise

        if packed == stored or self._is_only_reordered(key, stored, packed):
            raise _Unchanged
        if value is None:
            raise writes.returned_none_error(self._codec.table, key)
        return packed

    def _apply(self, function: Callable[[Any], Any], key: str, stored: bytes) -> Any:
        """Return the plain value that a function makes of a row."""
        old = unpack_value(stored)
        if old is None:
            self._codec.decode(key, old)  # A model refuses it, but `updater` would take it for a missing row.
        return arguments.call_plain(self._codec.updater(key, function), old)

    def _is_only_reordered(self, key: str, stored: bytes, packed: bytes) -> bool:
        """Return whether the function has changed nothing, and the model only the order of the fields.

        A model writes the fields in its own order, which depends on the defaults that it had to fill in.
        """
        # Another order leaves the sum of the bytes. That test is quick, and also tells 1 from 1.0 and True.
        if self._codec.model is None or sum(packed) != sum(stored):
            return False
        if unpack_value(packed) != unpack_value(stored):
            return False
        return packed == pack_value(self._apply(lambda value: value, key, stored))

    async def _operations(self, changes: list[_Change]) -> tuple[list[command.Operation], Scanned | None]:
        table = self._codec.table
        has_conditions = self._has_conflicted
        operations: list[command.Operation] = [
            (command.PUT, table, key, (command.REVISION, revision) if has_conditions else None, packed)
            for key, revision, packed in changes
        ]
        if has_conditions:
            return operations + await self._keeping_expiry(changes), None

        first_record = await reads.read_page(self._transport, EXPIRY_TABLE, limit=1)
        if first_record.rows or first_record.cursor:
            operations += await self._keeping_expiry(changes)
        spans = [(table, changes[0].key, changes[-1].key + reads.NEXT), (EXPIRY_TABLE, "", "")]
        return operations, Scanned(self._index_before_page, spans)

    async def _keeping_expiry(self, changes: list[_Change]) -> list[command.Operation]:
        """Read the expiry records of these rows, and return the operations that keep them."""
        record_keys = [command.expiry_key(self._codec.table, change.key) for change in changes]
        addresses = [(EXPIRY_TABLE, record_key) for record_key in record_keys]
        records = await self._transport.read_many(addresses, stale=False)

        checks = []
        kept_records = []
        for change, record_key, version in zip(changes, record_keys, records, strict=True):
            if self._has_conflicted:
                checks.append(writes.record_is_unchanged(record_key, version))
            if kept := writes.kept_expiry(record_key, version, change.revision):
                is_not_fenced, kept_record = kept
                checks.append(is_not_fenced)
                kept_records.append(kept_record)
        return checks + kept_records  # The leader looks for expiry records only at the end of a batch.

    async def _after_write(self) -> None:
        await record(self._transport, self._codec.table, self._codec.model)

    def _how_far(self, last_in_doubt: str) -> tuple[str, dict[str, object]]:
        text = f"update_all stopped after changing {self.count} rows"
        detail: dict[str, object] = {"written": self.count, "after": self._last_finished}
        resume = f"resume with after={self._last_finished!r}"
        if not last_in_doubt:
            return f"{text} ({resume})", detail

        resume += f", or with after={last_in_doubt!r} if that row has the change"
        return f"{text}, and perhaps one more batch ({resume})", {**detail, "in_doubt": last_in_doubt}
