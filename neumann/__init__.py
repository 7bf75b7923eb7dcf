"""neumann: an embedded Raft store with continuous backup and point-in-time restore.

    async with neumann.open("/var/lib/mine") as db:              # in this process, one node
    async with neumann.connect("h1:7878,h2:7878") as db:         # a cluster
        await db.put("cities", "berlin", {"population": 3_700_000})
        row = await db.get("cities", "berlin")

Both return a `Store`. Only `neumann`, `neumann.sync`, `neumann.errors` and `neumann.contrib` are public.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from neumann.backup.copy import CopyResult
    from neumann.backup.drill import DrillResult
    from neumann.backup.expire import Expiry
    from neumann.backup.listing import BackupInfo, CopyInfo, Listing, TimelineInfo
    from neumann.backup.manage import DeletedBackup, Pin
    from neumann.backup.take import BackupResult
    from neumann.backup.verify import Verification
    from neumann.client import Change, Check, Client, Delete, Extend, Held, Put, Row, Store
    from neumann.client.blocking_queue import SyncQueue
    from neumann.client.blocking_rows import SyncWatch
    from neumann.client.blocking_transaction import SyncTransaction, SyncTransactionTable
    from neumann.client.jobs import Job
    from neumann.client.models import TypedRow
    from neumann.client.queue import Queue
    from neumann.client.rows import Operation
    from neumann.client.tables import SyncTable, Table
    from neumann.client.transaction import Transaction, TransactionQueue, TransactionTable
    from neumann.embedded.in_process import EmbeddedStore
    from neumann.embedded.shared import SharedStore
    from neumann.env.owner import PathLike
    from neumann.errors import NeumannError
    from neumann.format.status import (
        CopyStatus,
        MemberStatus,
        Problem,
        ProtectionStatus,
        RestorableWindow,
        Status,
        StepResult,
        Verdict,
    )
    from neumann.format.tuple_keys import key, split_key
    from neumann.past import PastState
    from neumann.progress import Progress
    from neumann.query.columns import SqlValue
    from neumann.query.statement import Params, QueryResult
    from neumann.repository import Repository, RestoreResult
    from neumann.restore.path import Window
    from neumann.wal.segment_file import RestorePoint

__version__ = "0.5.0"

__all__ = [
    "BackupInfo", "BackupResult", "Change", "Check", "Client", "CopyInfo", "CopyResult", "CopyStatus",
    "Delete", "DeletedBackup", "DrillResult", "EmbeddedStore", "Expiry", "Extend", "Held", "Job", "Listing",
    "MemberStatus", "NeumannError", "Operation", "Params", "PastState", "PathLike", "Pin", "Problem",
    "Progress", "ProtectionStatus", "Put", "QueryResult", "Queue", "Repository", "RestorableWindow",
    "RestorePoint", "RestoreResult", "Row", "SharedStore", "SqlValue", "Status", "StepResult", "Store",
    "SyncQueue", "SyncTable", "SyncTransaction", "SyncTransactionTable", "SyncWatch", "Table", "TimelineInfo",
    "Transaction", "TransactionQueue", "TransactionTable", "TypedRow", "Verdict", "Verification", "Window",
    "__version__", "connect", "key", "open", "split_key",
]  # fmt: skip

_EXPORTS = {
    "backup.copy": "CopyResult",
    "backup.drill": "DrillResult",
    "backup.expire": "Expiry",
    "backup.listing": "BackupInfo CopyInfo Listing TimelineInfo",
    "backup.manage": "DeletedBackup Pin",
    "backup.take": "BackupResult",
    "backup.verify": "Verification",
    "client": "Change Check Client Delete Extend Held Put Row Store",
    "client.blocking_transaction": "SyncTransaction SyncTransactionTable",
    "client.blocking_queue": "SyncQueue",
    "client.jobs": "Job",
    "client.queue": "Queue",
    "client.blocking_rows": "SyncWatch",
    "client.models": "TypedRow",
    "client.rows": "Operation",
    "client.tables": "SyncTable Table",
    "client.transaction": "Transaction TransactionQueue TransactionTable",
    "embedded.in_process": "EmbeddedStore",
    "embedded.shared": "SharedStore",
    "env.owner": "PathLike",
    "errors": "NeumannError",
    "format.status": (
        "CopyStatus MemberStatus Problem ProtectionStatus RestorableWindow Status StepResult Verdict"
    ),
    "format.tuple_keys": "key split_key",
    "past": "PastState",
    "progress": "Progress",
    "query.columns": "SqlValue",
    "query.statement": "Params QueryResult",
    "repository": "Repository RestoreResult",
    "restore.path": "Window",
    "wal.segment_file": "RestorePoint",
}
"""Module -> its public names. It is loaded at first use: a tool that needs no node or no client starts in
half the time."""
_MODULES = frozenset({"client", "embedded", "errors", "sync"})
"""Submodules that need no import of their own after `import neumann`."""

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name in _MODULES:
            return importlib.import_module(f"{__name__}.{name}")
        for module, names in _EXPORTS.items():
            if name in names.split():
                value = globals()[name] = getattr(importlib.import_module(f"{__name__}.{module}"), name)
                return value
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__, *_MODULES})


class _Default(float):
    """Tells the default of `timeout_s` from the same number passed by the caller."""


_TIMEOUT_S = _Default(10.0)
_ROW_CACHE_BYTES = 32 * 1024 * 1024


def open(
    path: PathLike,
    *,
    node_id: str = "embedded",
    listen: str = "",
    advertise: str = "",
    peers: Mapping[str, str] | Sequence[str] | None = None,
    admin_listen: str = "",
    protect: PathLike = "",
    shared: bool | None = None,
    restore_if_missing: bool = False,
    wait_s: float = 30.0,
    timeout_s: float = _TIMEOUT_S,
    row_cache_bytes: int = _ROW_CACHE_BYTES,
    **settings: object,
) -> EmbeddedStore | SharedStore:
    """The store in the directory `path`, which is created if needed. Use it with `async with`, or await it.

    With only a path, the node runs in this process, unless the store has been shared before. `shared=True`
    lets several processes use the store, and runs the node in a process of its own. Each of these settings
    implies it:

    - `node_id`, `listen` and `peers` ({id: "host:port"}) make the store a member of a cluster.
    - `admin_listen` serves HTTP: metrics, the status page and the rows.
    - `protect` is a directory, host:path or s3:// location that continuously receives the log and backups.
      With `restore_if_missing`, an empty or outdated directory is first restored from there.
      A cluster is restored only if all `peers` are empty.

    Opening waits up to `wait_s` seconds for the cluster; with 0, call `ready` later. `timeout_s` limits each
    call; unless it is passed, only the writes of a store in this process. `row_cache_bytes` limits the rows
    of a shared store that this process keeps in memory; 0 turns that cache off. `settings` are any other keys
    of the configuration, such as `tls="require"`."""
    if sys.platform == "win32":
        from neumann.errors import NeumannError

        raise NeumannError(
            "neumann.open needs Linux or macOS", remedy="on Windows use neumann.connect, or WSL"
        )
    from neumann.embedded import sharing
    from neumann.embedded.options import options_of
    from neumann.env import child, owner, threads
    from neumann.errors import BadInput

    named = {"listen": listen, "advertise": advertise, "peers": peers, "admin_listen": admin_listen}
    options = options_of(
        path,
        node_id,
        {name: value for name, value in (*named.items(), ("protect", protect)) if value} | settings,
        shared=shared,
        restore_if_missing=restore_if_missing,
        wait_s=wait_s,
        timeout_s=timeout_s,
        row_cache_bytes=row_cache_bytes,
    )
    data_dir = options.config.node.data_dir
    if owner.path_text(path) == ":memory:" and not sharing.file_ids(data_dir):
        raise BadInput("neumann has no in-memory store", remedy="pass a directory, such as a temporary one")
    threads.check_gevent(needs_threads=False, runs_node=True)
    if options.is_shared:
        child.check_interpreter()
    is_script = shared is None and not options.settings
    if options.is_shared or (is_script and sharing.needs_node_process(data_dir)):
        from neumann.embedded.shared import SharedStore

        return SharedStore(options)
    from neumann.embedded.in_process import EmbeddedStore

    return EmbeddedStore(data_dir, options.config, None if timeout_s is _TIMEOUT_S else options.timeout_s)


def connect(
    addresses: str,
    *,
    timeout_s: float = 10.0,
    token: str = "",
    ca_file: str = "",
    cert_file: str = "",
    key_file: str = "",
) -> Client:
    """A client of the cluster that listens at these addresses, separated by commas.

    With `ca_file`, the cluster's certificate authority, it uses TLS. Instead of a token, a client can
    present a certificate: `cert_file`, and `key_file` if the key is in a separate file."""
    from neumann.client import Client
    from neumann.env.tls import Credentials, client_context

    context = client_context(ca_file, cert_file, key_file) if ca_file or cert_file else None
    parts = [part.strip() for part in addresses.split(",") if part.strip()]
    return Client(parts, timeout_s, Credentials(token, context))
