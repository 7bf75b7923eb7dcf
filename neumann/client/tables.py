"""Typed tables: the row methods of a store, with values that models.py converts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Generic

from neumann.client.models import Codec, M, TypedRow
from neumann.client.rows import Rows


class Tables(Rows):
    """Rows that can be read and written as instances of a model."""

    def table(self, name: str, model: type[M]) -> Table[M]:
        """The table with values of a dataclass or a pydantic model. Its rows are stored as plain maps."""
        return Table(self, name, model)


class Table(Generic[M]):
    """A table whose values are instances of a model; `Store.table` returns it.

    Its methods are those of `Store`. A row or a value that does not fit the model raises ModelMismatch."""

    def __init__(self, store: Rows, name: str, model: type[M]) -> None:
        self._store, self._codec = store, Codec(name, model)
        self.name = self._codec.table

    async def get(self, key: str, *, stale: bool = False) -> TypedRow[M] | None:
        """The row, or None."""
        return self._codec.optional_row(await self._store.get(self.name, key, stale=stale))

    async def get_many(self, keys: Iterable[str], *, stale: bool = False) -> list[TypedRow[M] | None]:
        """The row or None for each key, in their order."""
        return list(map(self._codec.optional_row, await self._store.get_many(self.name, keys, stale=stale)))

    async def put(
        self,
        key: str,
        value: M,
        *,
        if_absent: bool = False,
        if_revision: int | None = None,
        expires_in: float | None = None,
    ) -> int:
        """Write a row; returns its revision."""
        plain = self._codec.encode(key, value)
        return await self._store.put(
            self.name, key, plain, if_absent=if_absent, if_revision=if_revision, expires_in=expires_in
        )

    async def delete(self, key: str, *, if_revision: int | None = None) -> int:
        """Remove a row; returns the index of the delete."""
        return await self._store.delete(self.name, key, if_revision=if_revision)

    async def update(self, key: str, function: Callable[[M | None], M], *, keep_expiry: bool = False) -> M:
        """Replace a row's value with `function(value)`, and return the new value."""
        updater = self._codec.updater(key, function)
        return self._codec.decode(
            key, await self._store.update(self.name, key, updater, keep_expiry=keep_expiry)
        )

    async def scan(
        self,
        *,
        start: str = "",
        stop: str = "",
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
        stale: bool = False,
    ) -> AsyncIterator[TypedRow[M]]:
        """Rows in key order."""
        async for row in self._store.scan(
            self.name,
            start=start,
            stop=stop,
            prefix=prefix,
            after=after,
            limit=limit,
            reverse=reverse,
            stale=stale,
        ):
            yield self._codec.row(row)


class SyncTable(Generic[M]):
    """A `Table` without `await`, from a store of `neumann.sync`."""

    def __init__(self, store: Any, name: str, model: type[M]) -> None:
        self._store, self._codec = store, Codec(name, model)
        self.name = self._codec.table

    def get(self, key: str, *, stale: bool = False) -> TypedRow[M] | None:
        return self._codec.optional_row(self._store.get(self.name, key, stale=stale))

    def get_many(self, keys: Iterable[str], *, stale: bool = False) -> list[TypedRow[M] | None]:
        return list(map(self._codec.optional_row, self._store.get_many(self.name, keys, stale=stale)))

    def put(
        self,
        key: str,
        value: M,
        *,
        if_absent: bool = False,
        if_revision: int | None = None,
        expires_in: float | None = None,
    ) -> int:
        plain = self._codec.encode(key, value)
        return int(
            self._store.put(
                self.name, key, plain, if_absent=if_absent, if_revision=if_revision, expires_in=expires_in
            )
        )

    def delete(self, key: str, *, if_revision: int | None = None) -> int:
        return int(self._store.delete(self.name, key, if_revision=if_revision))

    def update(self, key: str, function: Callable[[M | None], M], *, keep_expiry: bool = False) -> M:
        updater = self._codec.updater(key, function)
        return self._codec.decode(key, self._store.update(self.name, key, updater, keep_expiry=keep_expiry))

    def scan(
        self,
        *,
        start: str = "",
        stop: str = "",
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        reverse: bool = False,
        stale: bool = False,
    ) -> Iterator[TypedRow[M]]:
        rows = self._store.scan(
            self.name,
            start=start,
            stop=stop,
            prefix=prefix,
            after=after,
            limit=limit,
            reverse=reverse,
            stale=stale,
        )
        return map(self._codec.row, rows)
