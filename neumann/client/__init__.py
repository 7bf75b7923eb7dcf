"""A client of a cluster, over RPC: `async with neumann.connect("h1:7878,h2:7878") as db: ...`.

client.py      retries requests
contact.py     finds the leader
session.py     makes retried writes idempotent
link.py        one connection
rows.py        rows and batch operations
tables.py      typed tables; models.py converts their values
arguments.py   argument validation
queue.py       job queues; jobs.py has their rows, blocking_queue.py has them for neumann.sync
turn.py        a mutex whose waiters share an outage
watch.py       watches
transaction.py transactions; blocking_transaction.py has them for neumann.sync
locks.py       locks; lock_queue.py has their waiters, urgent.py their connection
held.py        what the holder of a lock gets
leading.py     runs a function in one instance
backup.py      backups that a client takes
background.py  work that outlives a call
blocking_rows.py  updates, scans, watches and locks for neumann.sync
store.py       the base class of the client and the embedded store
"""

from __future__ import annotations

from neumann.client.client import Client
from neumann.client.locks import Held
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
