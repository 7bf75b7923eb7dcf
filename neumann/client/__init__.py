"""The async API. `Store` is one class over a `Transport`, which its components use too.

store.py        `Store`; client.py has its subclass for `neumann.connect`
transport.py    the `Transport` protocol; rpc/ implements it over the network
context.py      the clocks and the state that the components of a store share
lifetime.py     how `close` ends calls; background.py has the work that outlives a call
row_cache.py    the row cache of a shared store
arguments.py    argument checks

rows.py         rows and batch operations
reads.py        gets and scans
find.py         `find` and `count`
writes.py       batches, updates and `delete_all`; turn.py lets their tasks take turns
tables.py       typed tables; models.py converts their values, with the parts in typed/
watch.py        watches
lease.py        the lease of a lock or a job
locks.py        locks; lock_queue.py has their waiters, and held.py what their holder gets
leading.py      runs a function in one instance
backup.py       backups that a client takes; protection.py waits for the automatic ones
revert.py       reverts of row_change.py; revert_spool.py keeps their input, and revert_check.py checks it

transaction.py  transactions
attempt.py      one run of a transaction; attempt_reads.py merges own_writes.py into its scans and finds
retries.py      what happens between runs; pinned.py reads a pinned view, and row_turns.py queues writers

queue.py        job queues; jobs.py has their rows, and unique_jobs.py their unique keys
worker.py       `work`, which calls a handler for each job
delivery.py     the delivery of one job; redelivery.py returns it to its queue after a failure
claiming.py     claims a due job, which comes from offers.py, or from queue_scan.py on an older node
backlog.py      counts, lists and cancels jobs

blocking_*.py   names that a running 0.4.0 imports after an upgrade has replaced its files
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
