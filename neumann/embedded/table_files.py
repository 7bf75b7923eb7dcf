"""Lets an application of a shared store read rows from the node's table files, without a request.

The node names its files, and the number of an entry on the change page. A row whose slot is not above that
number has its current version in those files. client/row_cache.py has the proof. All other rows, and all
errors, are left to the node: only it reports or repairs a corrupt file.

Once many gets have needed the node, a short-lived thread asks for the current files, and loads their indexes
and filters. No get waits for that thread.

A file is opened for each read, so an idle or forked process keeps no replaced file on the disk. A lookup
takes no lock, so any thread and any signal handler may read.
"""

import posixpath
import threading
from collections.abc import Sequence
from typing import NamedTuple

from neumann.client.context import monotonic_s
from neumann.client.reads import READY_ROW
from neumann.client.row_cache import MISS, AttachedPage, Cached
from neumann.client.rpc.cluster import Cluster
from neumann.client.rpc.transport import ATTEMPT_S
from neumann.env import local
from neumann.env.blocking_connection import BlockingConnection, can_block, is_from_signal_handler
from neumann.env.disk import FileByPath
from neumann.env.loggers import get_logger
from neumann.env.threads import start_thread
from neumann.errors import NeumannError, Unavailable
from neumann.format import names, rpc
from neumann.format.change_page import STATE, FilesReply, id_of
from neumann.format.command import row_key
from neumann.format.manifest import TableRef
from neumann.format.table import fingerprint_of
from neumann.storage.store.table_reader import COLD, ForeignTable

log = get_logger(__name__)

_MISSES_PER_UPDATE = 64
"""After this many gets have needed the node, it is asked for its files. So a short program opens none."""
_PAUSE_S = 1.0
"""The least time between two updates. Gets of unflushed rows keep missing, whatever an update finds."""
_PAUSE_AFTER_ERROR_S = 10.0
_READY_ADDRESS = row_key(*READY_ROW)


class _Snapshot(NamedTuple):
    """The table files of one snapshot, newest first, and the `state` and `entry` for which they hold."""

    state: int
    entry: int
    tables: Sequence[ForeignTable]


_NO_SNAPSHOT = _Snapshot(state=-1, entry=0, tables=())  # No page has that state.


class TableFiles:
    """The table files of the node process that `page` belongs to. Any thread may use them.

    Their indexes and filters take at most `bytes_max` of memory. If they need more, all gets miss.
    """

    def __init__(self, data_dir: str, cluster: Cluster, bytes_max: int, page: AttachedPage) -> None:
        self._data_dir = data_dir
        self._cluster = cluster
        self._bytes_max = bytes_max
        self._page = page  # Not its words, which a forked child must be able to unmap.
        self._snapshot = _NO_SNAPSHOT

        # Threads change these without a lock. A race can only add or delay an update.
        self._misses = 0
        self._update_at_s = 0.0
        self._updater: threading.Thread | None = None

    def get(self, address: str, state: int, written: int, *, may_block: bool) -> Cached:
        """Return a row's version, which may be a tombstone, or MISS unless the files have the current one.

        `state` and `written` are what the page has just shown as its state and in the row's slot. Without
        `may_block`, only the operating system's page cache is read.
        """
        if address == _READY_ADDRESS:  # `ready` reads that row to probe the node.
            return MISS

        snapshot = self._snapshot
        if state != snapshot.state or written > snapshot.entry:
            self._note_miss()
            return MISS

        try:
            return _look_up(snapshot.tables, address, may_block=may_block)
        except (OSError, NeumannError) as error:  # For example, a merge has replaced a file.
            if is_from_signal_handler(error):
                raise
            self._note_miss()
            return MISS

    def _note_miss(self) -> None:
        """Count a get that newer files might have served, and start an update if one is due."""
        self._misses += 1
        if self._misses < _MISSES_PER_UPDATE:
            return
        self._misses = 0

        # A node process of 0.20.0 describes no files. With gevent's sockets, a thread can't ask for them.
        if id_of(self._page.words) is None or not can_block():
            return
        if monotonic_s() < self._update_at_s or (self._updater is not None and self._updater.is_alive()):
            return

        self._update_at_s = monotonic_s() + _PAUSE_AFTER_ERROR_S  # A successful update shortens this.
        updater = self._updater = threading.Thread(
            target=self._update, name="neumann.table_files", daemon=True
        )
        try:
            start_thread(updater)
        except Unavailable as error:
            log.debug("the table files of %s are not loaded: %s", self._data_dir, error)

    def _update(self) -> None:
        """Switch to the node's current files. After an error, gets keep going to the node."""
        state = self._page.words[STATE]  # Like a stamp, it is read before the request is sent.
        try:
            reply = self._request_files()
            if reply is None:
                self._snapshot = _NO_SNAPSHOT
            else:
                self._snapshot = _Snapshot(state, reply.entry, self._load(reply.tables))
        except (OSError, NeumannError) as error:
            log.debug("the table files of %s are not loaded: %s", self._data_dir, error)
        else:
            self._update_at_s = monotonic_s() + _PAUSE_S

    def _request_files(self) -> FilesReply | None:
        """Ask the node over a connection of its own. After a restore, the node refuses the greeting."""
        connection = BlockingConnection(local.SCHEME + self._data_dir, "", None, ATTEMPT_S)
        deadline_s = monotonic_s() + ATTEMPT_S
        connection.call("hello", self._cluster.greeting(), deadline_s)

        reply = connection.call(rpc.TABLE_FILES, (id_of(self._page.words), self._bytes_max), deadline_s)
        if reply is None:
            return None
        entry, refs = reply
        return FilesReply(entry, [TableRef(*ref) for ref in refs])

    def _load(self, refs: Sequence[TableRef]) -> list[ForeignTable]:
        """Return these table files, and read the indexes and filters of those that are new."""
        kept = {table.ref: table for table in self._snapshot.tables if table.ref in refs}
        if len(kept) < len(self._snapshot.tables):  # Free the inputs of a merge before loading its output.
            self._snapshot = _NO_SNAPSHOT
        return [kept.get(ref) or self._open(ref) for ref in refs]

    def _open(self, ref: TableRef) -> ForeignTable:
        path = posixpath.join(names.Paths(self._data_dir).store, names.table_name(ref.digest))
        return ForeignTable(FileByPath(path), path, ref)


def _look_up(tables: Sequence[ForeignTable], address: str, *, may_block: bool) -> Cached:
    """Return a row's version in the first of the files that has one, or MISS if the node should look."""
    fingerprint = fingerprint_of(address)
    for table in tables:
        if (version := table.look_up(address, fingerprint, may_block=may_block)) is not None:
            return MISS if version is COLD else version
    return None
