"""Recognizes an unused store: one that an earlier start has created, and that never held a row.

`restore_if_missing` and `require_backups` treat its directory like an empty one.
"""

from __future__ import annotations

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.search import Query, search
from neumann.env.interfaces import Disk
from neumann.errors import Corrupt, NeumannError
from neumann.format.manifest import Manifest
from neumann.format.names import Paths
from neumann.node.discovery.local_disk import look
from neumann.storage.store.manifests import load_newest


def unused_cluster_id(disk: Disk, paths: Paths, node_id: str) -> bytes | None:
    """Return the cluster id of this directory if its store is unused, and this node is the only voter."""
    try:
        manifest = load_newest(disk, paths.store)
        if manifest is None or not never_held_a_row(manifest, Catalog(disk, "", paths.wal)):
            return None
        # With other voters, the rows may be on their disks.
        return manifest.history.cluster_id if look(disk, paths, node_id).sole_voter else None
    except (Corrupt, FileNotFoundError):  # The starting node repairs or reports its own files.
        return None


def never_held_a_row(manifest: Manifest, own_log: Catalog) -> bool:
    """Return whether the log is readable from its first entry, and writes no row."""
    # The log of a restored directory does not start at index 1.
    if manifest.tables or 1 not in own_log.first_indexes(manifest.history.timeline):
        return False

    unreadable: list[NeumannError] = []
    return not any(search(own_log, Query(op="put"), unreadable)) and not unreadable
