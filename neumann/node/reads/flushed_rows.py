"""Tells the applications of a shared store which table files they may read (embedded/table_files.py)."""

from neumann.format.change_page import FilesReply
from neumann.node.replica.replica import Replica


def describe_files(replica: Replica, page_id: int, bytes_max: int) -> FilesReply | None:
    """Return the replica's table files, or None if the application has to send its gets to the node.

    `page_id` names the change page that the application has mapped. `bytes_max` is its memory for the indexes
    and filters of the files. This must not suspend, because the files and the memtables belong together.
    """
    page = replica.page
    if page is None or page.id != page_id:
        return None

    # Not even a stale read may see these states. A replica that has ended no longer updates the page.
    if replica.has_ended or replica.reader.is_replaying:
        return None

    store = replica.store
    if sum(table.lookup_bytes for table in store.tables) > bytes_max:
        return None

    entry = page.last_flushed_entry(store.manifest.point.index, store.unflushed_rows())
    return FilesReply(entry, store.manifest.tables)
