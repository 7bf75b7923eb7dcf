"""The rows that the function of a transaction has read, so that a typed `put` can keep unknown fields."""

from __future__ import annotations

from neumann.client.row_cache import Version
from neumann.client.rows import Row
from neumann.client.transport import Address
from neumann.client.typed.evolution import unknown_fields
from neumann.client.typed.opened import OpenedTables


class SeenRows:
    """`versions` has the rows by their address, without the transaction's later writes."""

    def __init__(self, opened: OpenedTables) -> None:
        self.versions: dict[Address, Version] = {}
        self._opened = opened
        self._models: dict[str, set[type]] = {}

    def models(self, table: str) -> set[type]:
        """Return the models of `db.table`, to which `tx.table` adds its own."""
        if table not in self._models:
            self._models[table] = set(self._opened.models(table))
        return self._models[table]

    def add_iterated(self, row: Row, version: Version) -> None:
        """A scan may not fit in memory, so only rows with a field that a model lacks are remembered."""
        for model in self.models(row.table):
            if unknown_fields(model, row.value):
                self.versions.setdefault((row.table, row.key), version)
