"""The async API. `Store` is one class over a `Transport`, which its components use too.

store.py        `Store`; client.py has its subclass for `neumann.connect`
transport.py    the `Transport` protocol; rpc/ implements it over the network
context.py      the clocks and the state that the components of a store share
lifetime.py     how `close` ends calls; background.py has the work that outlives a call
row_cache.py    the row cache of a shared store
arguments.py    argument checks

rows.py         rows and batch operations
reads.py        gets and scans
writes.py       batches, updates and `delete_all`; turn.py lets their tasks take turns
tables.py       typed tables; models.py converts their values
watch.py        watches
transaction.py  transactions; attempt.py has their logic
lease.py        the lease of a lock or a job
locks.py        locks; lock_queue.py has their waiters, and held.py what their holder gets
leading.py      runs a function in one instance
queue.py        job queues; jobs.py has their rows, and delivery.py their workers
backup.py       backups that a client takes; protection.py waits for the automatic ones
revert.py       reverts of row_change.py; revert_spool.py keeps their input, and revert_check.py checks it

blocking_*.py   names that a running 0.4.0 imports after an upgrade has replaced its files
link.py         the former location of rpc/link.py
"""

from __future__ import annotations

import neumann.upgrade_guard_0_5  # noqa: F401
from neumann.client.client import Client
from neumann.client.held import Held
from neumann.client.rows import Check, Delete, Extend, Put, Row, batch_of, condition
from neumann.client.store import Store
from neumann.client.watch import Change

__all__ = [
    "Change",
    "Check",
    "Client",
    "Delete",
    "Extend",
    "Held",
    "Put",
    "Row",
    "Store",
    "batch_of",
    "condition",
]
