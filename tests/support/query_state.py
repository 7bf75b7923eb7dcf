"""Builds a real store with rows in all its layers, and runs SQL on it, for the tests of queries.

The layers of a store are its table files and its memtables. A test puts rows into a `State`, gets a `View` of
them, and passes that to one of the functions that run a statement.
"""

import random
from pathlib import Path
from typing import Any

from neumann.env.disk import RealDisk
from neumann.format.command import pack_value, row_key, split_row_key, table_end
from neumann.format.find import Field, plain_field
from neumann.format.ids import LogPoint
from neumann.format.manifest import TableRef
from neumann.format.table import Version
from neumann.storage.query.result import Params, QueryResult
from neumann.storage.query.statement import run
from neumann.storage.store.field_index import FieldIndex
from neumann.storage.store.store import LsmTree
from neumann.storage.store.view import View
from tests.support.rows import Rows, in_order, manifest_of
from tests.support.tables import write_table

INDEX = 1000  # the log index at which every statement runs
SECOND_NS = 1_000_000_000


class State:
    """Makes rows for the store. Their revisions are 1, 2, ..., and their times as many seconds after 1970."""

    def __init__(self) -> None:
        self.rows: Rows = {}

    def put(self, table: str, key: str, value: Any) -> None:
        """Add a row."""
        revision = len(self.rows) + 1
        self.rows[row_key(table, key)] = pack_value(value), revision, revision * SECOND_NS

    def view(self, directory: Path, rng: random.Random | None = None) -> View:
        """Spread the rows over two table files, a frozen and an active memtable, and return a view.

        The layers also get old versions and deleted rows, which a query must not see.
        """
        rng = rng or random.Random(1)
        tombstone: Version = (None, 0, 0)
        outdated: Version = (pack_value({"old": 1}), 0, 0)

        # The layers are oldest first. An older layer may get an outdated version of a row.
        layers: list[Rows] = [{}, {}, {}, {}]
        for address, version in self.rows.items():
            layer = rng.randrange(len(layers))
            layers[layer][address] = version
            layers[rng.randrange(layer + 1)].setdefault(address, rng.choice([tombstone, outdated]))

        # These rows exist in the oldest layer, and a newer one deletes them.
        for table in {address.partition("\0")[0] for address in self.rows}:
            for number in range(5):
                layers[0][row_key(table, f"deleted{number}")] = outdated
                layers[rng.randrange(1, 4)][row_key(table, f"deleted{number}")] = tombstone

        older_file, newer_file, frozen, active = layers
        disk = RealDisk()
        newest_first: list[TableRef] = []
        for rows in (older_file, newer_file):
            if table_file := write_table(disk, str(directory), in_order(rows), block_bytes=256):
                newest_first.insert(0, table_file)

        store = LsmTree.open(disk, str(directory), manifest_of(*newest_first, index=1), 1 << 20)
        store.active.rows.update(frozen)
        store.freeze(LogPoint(2, 1, 2), 0)
        store.active.rows.update(active)
        return store.view()


def never_cancel() -> None:
    """Do nothing, as a `check` that never cancels a query."""


def run_query(view: View, sql: str, params: Params = (), rows_max: int = 10_000) -> QueryResult:
    """Run one statement without a time limit."""
    return run(view, INDEX, sql, params, rows_max=rows_max, check=never_cancel)


def index_of(view: View, table: str, *fields: Field | str) -> FieldIndex:
    """Return the index that `find` builds for these fields."""
    index = FieldIndex([plain_field(field) if isinstance(field, str) else field for field in fields])
    for rows in view.runs(row_key(table, ""), table_end(table)):
        keys = [split_row_key(address)[1] for address in rows.keys]
        index.load(keys, list(filter(None, rows.values)))
    list(index.finish_load())
    return index


def run_with(view: View, sql: str, params: Params = (), **options: Any) -> QueryResult:
    """Run one statement with indexes or models."""
    return run(view, INDEX, sql, params, rows_max=100_000, check=never_cancel, **options)


def rows_of(view: View, sql: str, params: Params = ()) -> list[Any]:
    """Run one statement; returns only its rows."""
    return run_query(view, sql, params).rows
