"""Implements `put_many`, which behaves as a loop of `put`, but writes in batches (bulk.py)."""

from asyncio import CancelledError
from collections.abc import AsyncIterable, Iterable, Mapping
from datetime import timedelta
from typing import Any

from neumann.client import arguments
from neumann.client.transport import Transport
from neumann.client.typed.bulk import Batch, halves, leaves_doubt, name_row, report
from neumann.client.typed.plain import AnyCodec
from neumann.client.typed.records import record
from neumann.errors import BadInput
from neumann.format import command


def pairs_of(rows: object) -> Iterable[Any]:
    """Return the items of a mapping, or any other iterable but a string, without consuming it."""
    if isinstance(rows, Mapping):
        return rows.items()
    if isinstance(rows, str | bytes) or not isinstance(rows, Iterable):
        raise BadInput(f"rows must be a mapping or an iterable of (key, value), not a {type(rows).__name__}")
    return rows


class Load[M]:
    """One `put_many`. Only the calling task or thread uses it."""

    def __init__(
        self, transport: Transport, codec: AnyCodec[M], expires_in: float | timedelta | None
    ) -> None:
        if expires_in is not None:
            command.expiry_record(codec.table, "", expires_in)  # Called only to validate.

        self._transport = transport
        self._lifetime = transport.lifetime()
        self._codec = codec
        self._expires_in = expires_in
        self._batch = self._new_batch()
        self._written = 0
        self._is_sending = False  # It stays True if an error ends a commit.

    async def run(self, pairs: Iterable[Any] | AsyncIterable[Any]) -> int:
        """Write all rows, and return their number."""
        self._lifetime.check()
        try:
            try:
                await self._add_all(pairs)
            except CancelledError, GeneratorExit:  # The task may have lost a lock, so it must not write.
                raise
            except BaseException:  # A loop of `put` would have stored the earlier rows.
                await self._write_batch()
                raise
            await self._write_batch()
        except BaseException as error:
            how_far = f"put_many stopped after writing {self._written} rows"
            if self._is_sending and leaves_doubt(error):
                how_far += ", and perhaps one more batch"
            report(error, how_far, {"written": self._written})
            raise
        return self._written

    async def _add_all(self, pairs: Iterable[Any] | AsyncIterable[Any]) -> None:
        if isinstance(pairs, Iterable):
            for pair in pairs:
                if self._add(pair):
                    await self._write_batch()
        else:
            async for pair in pairs:
                if self._add(pair):
                    await self._write_batch()

    def _add(self, pair: object) -> bool:
        """Encode a row at once, because a generator may reuse its value. Return whether the batch is full."""
        # A dict with two fields, or a text with two letters, would unpack too.
        if not isinstance(pair, (tuple, list)) or len(pair) != 2:
            raise _not_a_pair_error(pair)
        key, value = pair
        if type(key) is not str:  # HOT PATH. The node checks the rest.
            key = arguments.text("a key", key)

        codec = self._codec
        try:
            packed = command.pack_value(codec.encode(key, value))
        except BadInput as error:
            name_row(error, codec.table, key)
            raise
        return self._batch.add((command.PUT, codec.table, key, None, packed), len(key) + len(packed))

    def _new_batch(self) -> Batch[command.Operation]:
        return Batch(self._transport.context.monotonic_s)

    async def _write_batch(self) -> None:
        """Write the rows that were added. After an error, none of them is left to write."""
        puts, self._batch.rows = self._batch.rows, []
        if puts:
            await self._write(puts)
        self._batch = self._new_batch()

    async def _write(self, puts: list[command.Operation]) -> None:
        """Commit the puts in order, in as few batches as the node accepts."""
        table = self._codec.table
        self._lifetime.check()
        self._is_sending = True
        try:
            await self._transport.commit(command.batch(puts + self._expiry_records(puts)))
        except BadInput as error:
            if len(puts) == 1:
                [(_, _, key, _, _)] = puts
                name_row(error, table, key)
                raise
        else:
            self._written += len(puts)
            self._is_sending = False
            await record(self._transport, table, self._codec.model)
            return

        for half in halves(puts):
            await self._write(half)

    def _expiry_records(self, puts: list[command.Operation]) -> list[command.Operation]:
        """Build the expiry records of these rows, if they expire. A bad key may raise BadInput."""
        if self._expires_in is None:
            return []
        return [command.expiry_record(table, key, self._expires_in) for _, table, key, _, _ in puts]


def _not_a_pair_error(item: object) -> BadInput:
    size = f" of {len(item)} items" if isinstance(item, tuple | list) else ""
    return BadInput(
        f"each row must be a pair (key, value), not a {type(item).__name__}{size}",
        remedy="pass a dict by key, or pairs, as in ((row.key, row.value) for row in rows)",
    )
