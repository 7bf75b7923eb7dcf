"""The calls of `shared_calls`, written once for neumann and once for sqlite3.

The benchmark `shared_calls` times each method of `NeumannApplication` against its namesake in
`SqliteApplication`. They are what a web application does: typed and bulk reads, transactions, a rate-limit
counter and a job queue. Both sides sync every write. The base classes in shared_stores.py open the stores,
and provide `get`, `get_many` and `put`.

The `Cold` classes serve the workloads in which a read misses the caches.
"""

import itertools
import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import neumann
import neumann.sync
from bench.harness.orders import Order, with_fee
from bench.harness.shared_stores import TABLE, TIMEOUT_S, Neumann, Sqlite

_COUNT = f"SELECT count(*) FROM {TABLE}"
_JOB = {"invoice": 7}
_HOUR_S = 3600
_CONNECTIONS = 4
"""The number of connections that `put_in_turn` rotates through, like the workers of a web server."""
_COLD_CACHE_BYTES = 256 * 1024


@dataclass
class Invoice:
    """The model of the typed reads."""

    account: str
    currency: str
    amount: int
    memo: str


class NeumannApplication(Neumann):
    """The calls on a shared neumann store, with its typed tables, transactions, counters and queues."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._invoices = self._db.table(TABLE, Invoice)
        self._queue = self._db.queue("reminders")
        # `open` would return handles that share one connection.
        self._connections = [
            neumann.sync.connect(f"unix:{directory}", timeout_s=TIMEOUT_S) for _ in range(_CONNECTIONS)
        ]
        self._rotation = itertools.cycle(self._connections)

    def put_in_turn(self, key: str, value: Order) -> None:
        """Write through the next connection, so that no two consecutive puts share one."""
        next(self._rotation).put(TABLE, key, value)

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        super().close()

    def get_typed(self, key: str) -> object:
        """Read one row as an `Invoice`."""
        return self._invoices.get(key)

    def count(self) -> object:
        return self._db.query(_COUNT).rows

    def read_together(self, keys: Sequence[str]) -> list[Any]:
        """Read the rows in one transaction."""
        return self._db.transact(lambda tx: [tx.get(TABLE, key) for key in keys])

    def change_together(self, keys: Sequence[str]) -> None:
        """Add a fee to each of the rows in one transaction."""

        def change(tx: neumann.SyncTransaction) -> None:
            for key in keys:
                row = tx.get(TABLE, key)
                assert row is not None
                tx.put(TABLE, key, with_fee(row.value))

        self._db.transact(change)

    def increment(self) -> object:
        """Count one request in a counter that expires, as a rate limiter does."""
        return self._db.increment("limits", "requests", expires_in=_HOUR_S)

    def add_job(self) -> None:
        self._queue.put(_JOB)

    def add_and_run_job(self) -> None:
        """Add a job, take it under a lease, and finish it."""
        self.add_job()
        with self._queue.take() as job:
            assert job.value == _JOB


class SqliteApplication(Sqlite):
    """The same calls in SQL. Its queue has leases too, so a job takes three commits on both sides."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._db.executescript("""
            CREATE TABLE limits (name TEXT PRIMARY KEY, used INTEGER, expires REAL) WITHOUT ROWID;
            CREATE TABLE reminders (payload TEXT, visible_at REAL, deliveries INTEGER DEFAULT 0);
            CREATE INDEX next_reminder ON reminders (visible_at);
        """)
        self._connections = [Sqlite(directory) for _ in range(_CONNECTIONS)]
        self._rotation = itertools.cycle(self._connections)

    def put_in_turn(self, key: str, value: Order) -> None:
        next(self._rotation).put(key, value)

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        super().close()

    def get_typed(self, key: str) -> object:
        return Invoice(**self.get(key))

    def count(self) -> object:
        return self._db.execute(_COUNT).fetchall()

    def read_together(self, keys: Sequence[str]) -> list[Any]:
        self._db.execute("BEGIN")
        values = [self.get(key) for key in keys]
        self._db.execute("COMMIT")
        return values

    def change_together(self, keys: Sequence[str]) -> None:
        self._db.execute("BEGIN IMMEDIATE")
        for key in keys:
            self.put(key, with_fee(self.get(key)))
        self._db.execute("COMMIT")

    def increment(self) -> object:
        return self._db.execute(
            "INSERT INTO limits VALUES ('requests', 1, ?) "
            "ON CONFLICT (name) DO UPDATE SET used = used + 1 RETURNING used",
            (time.time() + _HOUR_S,),
        ).fetchall()

    def add_job(self) -> None:
        self._db.execute(
            "INSERT INTO reminders (payload, visible_at) VALUES (?, ?)", (json.dumps(_JOB), time.time())
        )

    def add_and_run_job(self) -> None:
        self.add_job()

        # Take the oldest visible job. Its lease hides it for an hour.
        now = time.time()
        [(payload, rowid, deliveries)] = self._db.execute(
            "UPDATE reminders SET visible_at = ?, deliveries = deliveries + 1 "
            "WHERE rowid = (SELECT rowid FROM reminders WHERE visible_at <= ? ORDER BY visible_at LIMIT 1) "
            "RETURNING payload, rowid, deliveries",
            (now + _HOUR_S, now),
        ).fetchall()
        assert json.loads(payload) == _JOB

        # Finish the job, unless it has been delivered again since.
        self._db.execute("DELETE FROM reminders WHERE rowid = ? AND deliveries = ?", (rowid, deliveries))


class ColdNeumann(Neumann):
    """neumann with no row cache, and a tiny cache in the node. `flush` moves its rows to table files."""

    def __init__(self, directory: Path, row_cache_bytes: int = 0) -> None:
        super().__init__(directory, row_cache_bytes=row_cache_bytes, cache_bytes_max=_COLD_CACHE_BYTES)

    def flush(self) -> None:
        self._db.snapshot()


class ColdFileReader(ColdNeumann):
    """neumann with a tiny row cache too. Unlike a store without one, it reads the table files itself."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, row_cache_bytes=_COLD_CACHE_BYTES)

    def get_absent(self, key: str) -> None:
        assert self._db.get(TABLE, key) is None


class ColdSqlite(Sqlite):
    """sqlite3 with an equally small cache. After `flush`, its rows are only in the database file."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, cache_bytes=_COLD_CACHE_BYTES)

    def flush(self) -> None:
        self._db.execute("PRAGMA wal_checkpoint")

    def get_absent(self, key: str) -> None:
        assert self._db.execute(f"SELECT value FROM {TABLE} WHERE key = ?", (key,)).fetchone() is None
