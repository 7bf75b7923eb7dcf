"""Recognizes an unused store: one that an earlier start has created, and that never held a row.

A start with `protect` treats its directory like an empty one.
"""

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.search import EntryQuery, search
from neumann.errors import NeumannError
from neumann.format.manifest import Manifest


def never_held_a_row(manifest: Manifest, own_log: Catalog) -> bool:
    """Return whether the log is readable from its first entry, and writes no row."""
    # The log of a restored directory does not start at index 1.
    if manifest.tables or 1 not in own_log.first_indexes(manifest.history.timeline):
        return False

    unreadable: list[NeumannError] = []
    return not any(search(own_log, EntryQuery(op="put"), unreadable)) and not unreadable
