"""neumann: an embedded Raft store with continuous backup and point-in-time restore.

    async with neumann.open("/var/lib/mine") as db:              # in this process, one node
    async with neumann.connect("h1:7878,h2:7878") as db:         # a cluster
        await db.put("cities", "berlin", {"population": 3_700_000})
        row = await db.get("cities", "berlin")

Both return a `Store`. Errors are the classes of neumann.errors.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from neumann.client import Change, Check, Client, Delete, Extend, Put, Row, Store
    from neumann.embedded.in_process import EmbeddedStore
    from neumann.embedded.shared import SharedStore
    from neumann.env.local import StrPath
    from neumann.errors import NeumannError
    from neumann.format.status import ProtectionStatus, Status
    from neumann.query.statement import QueryResult
    from neumann.repository import Repository

__version__ = "0.3.0"

__all__ = [
    "Change",
    "Check",
    "Client",
    "Delete",
    "EmbeddedStore",
    "Extend",
    "NeumannError",
    "ProtectionStatus",
    "Put",
    "QueryResult",
    "Repository",
    "Row",
    "SharedStore",
    "Status",
    "Store",
    "__version__",
    "connect",
    "open",
]

_HOMES = {
    **dict.fromkeys(
        ("Change", "Check", "Client", "Delete", "Extend", "Put", "Row", "Store"), "neumann.client"
    ),
    "EmbeddedStore": "neumann.embedded.in_process",
    "NeumannError": "neumann.errors",
    **dict.fromkeys(("ProtectionStatus", "Status"), "neumann.format.status"),
    "QueryResult": "neumann.query.statement",
    "SharedStore": "neumann.embedded.shared",
    "Repository": "neumann.repository",
}
"""Name -> module, which is loaded at first use: a tool that needs no node or no client starts in half the
time."""
_MODULES = frozenset({"client", "embedded", "errors", "sync"})
"""Submodules that need no import of their own after `import neumann`."""

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name in _MODULES:
            return importlib.import_module(f"{__name__}.{name}")
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        found = globals()[name] = getattr(importlib.import_module(_HOMES[name]), name)
        return found

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__, *_MODULES})


def open(
    path: StrPath,
    *,
    node_id: str = "embedded",
    listen: str = "",
    advertise: str = "",
    peers: Mapping[str, str] | Sequence[str] | None = None,
    admin_listen: str = "",
    protect: StrPath = "",
    shared: bool | None = None,
    restore_if_missing: bool = False,
    wait_s: float = 30.0,
    timeout_s: float = 10.0,
    **settings: object,
) -> EmbeddedStore | SharedStore:
    """The store in the directory `path`, which is created if needed. Use it with `async with`, or await it.

    With only a path, the node runs in this process. `shared=True` lets several processes use the store, and
    runs the node in a process of its own. Each of these settings implies it:

    - `node_id`, `listen` and `peers` ({id: "host:port"}) make the store a member of a cluster.
    - `admin_listen` serves HTTP: metrics, the status page and the rows.
    - `protect` is a directory, host:path or s3:// location that continuously receives the log and backups.
      With `restore_if_missing`, an empty or outdated directory is first restored from there.

    Opening waits up to `wait_s` seconds for the cluster; with 0, call `ready` later. `timeout_s` limits each
    call. `settings` are any other keys of the configuration, such as `tls="require"`."""
    if sys.platform == "win32":
        from neumann.errors import NeumannError

        raise NeumannError(
            "neumann.open needs Linux or macOS", remedy="on Windows use neumann.connect, or WSL"
        )
    from neumann.embedded.options import options_of
    from neumann.env import local

    named = {"listen": listen, "advertise": advertise, "peers": peers, "admin_listen": admin_listen}
    options = options_of(
        path,
        node_id,
        {name: value for name, value in (*named.items(), ("protect", protect)) if value} | settings,
        shared=shared,
        restore_if_missing=restore_if_missing,
        wait_s=wait_s,
        timeout_s=timeout_s,
    )
    data_dir = options.config.node.data_dir
    may_attach = shared is None and not options.settings  # as a script does, beside a running service
    if options.is_shared or (may_attach and local.socket_address(data_dir)):
        from neumann.embedded.shared import SharedStore

        return SharedStore(options)
    from neumann.embedded.in_process import EmbeddedStore

    return EmbeddedStore(data_dir, options.config, options.timeout_s)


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
    found = [part.strip() for part in addresses.split(",") if part.strip()]
    return Client(found, timeout_s, Credentials(token, context))
