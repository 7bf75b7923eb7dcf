"""Keeps the earliest expiry records in the file `raft/expiry`, so that a start need not read all of them.

Each expiring row has a record in the table `neumann_expiry` (expiry.py). Records are keyed by hash, so only a
*pass* over the whole table finds those that are overdue. The file, called the *note*, avoids that pass at a
start:

- Each pass saves a new note.
- Each snapshot adds the records of the memtable that it has flushed.
- The next start adds the records in the memtables, and is then up to date.

The note is a cache, and is not synced. If it is missing, corrupt or outdated, the start reads the table. It
has only log times, so it does not depend on the clock at the time when it was written.
"""

from collections.abc import Callable
from functools import partial

from neumann.env.files import read_small_file, write_unsynced
from neumann.env.loggers import get_logger
from neumann.errors import Corrupt, FormatTooNew
from neumann.format import small_files
from neumann.format.command import EXPIRY_TABLE, row_key, table_end
from neumann.format.expiry_note import Note, encode
from neumann.format.history import History
from neumann.node.replica.context import Context
from neumann.storage.store.merge import BLOCKS_PER_READ
from neumann.storage.store.table_reader import Table
from neumann.storage.store.view import View

log = get_logger("neumann.replica.expiry_note")

_KEY_RANGE = row_key(EXPIRY_TABLE, ""), table_end(EXPIRY_TABLE)


class NoteFile:
    """Maintains one replica's note.

    Call it on the event loop. Only the thread `io` touches the file, so updates stay in order.
    """

    def __init__(self, context: Context, history: History) -> None:
        self._context = context
        self._history = history
        self._disk = context.env.disk
        self._path = context.paths.expiry
        self._manifest = context.store.manifest
        """The store's manifest before the next flush."""
        self._flushes_during_pass: list[Callable[[], None]] | None = None
        """The updates to repeat on the result of the running pass, or None outside a pass."""

    def read(self, index: int, done: Callable[[Note | None], None]) -> None:
        """Call `done` with the note of the current state, which is at `index`, or with None if none fits."""

        def ended(note: Note | None, error: BaseException | None) -> None:
            if error is not None:
                log.warning("%s can't be read, so all expiring rows are read instead: %s", self._path, error)
            done(note)

        store = self._context.store
        work = partial(self._with_memtables, store.view(), store.manifest.point.index, index)
        self._context.io_threads.io.submit(work, ended)

    def begin_pass(self) -> None:
        """Start to collect flushes, because the pass will not see what is written from now on."""
        self._flushes_during_pass = []

    def end_pass(self, note: Note | None) -> None:
        """Save the result of the pass, and add the flushes that it has missed. None means that it failed."""
        if note is not None:
            self._update(partial(self._save, note))
            for add_flush in self._flushes_during_pass or ():
                self._update(add_flush)
        self._flushes_during_pass = None

    def flushed(self) -> None:
        """Add the flushed records to the note, after the store has adopted the next manifest."""
        store = self._context.store
        before = self._manifest
        self._manifest = store.manifest

        # Only the newest table file can hold the flush.
        new_tables = [table for table in store.tables[:1] if table.ref not in before.tables]
        add_flush = partial(self._add_flush, new_tables, before.point.index, store.manifest.point.index)
        self._update(add_flush)
        if self._flushes_during_pass is not None:
            self._flushes_during_pass.append(add_flush)

    def _update(self, work: Callable[[], None]) -> None:
        """Run `work` in the I/O thread, unless the replica has ended. A failure is only logged."""

        def ended(_: object, error: BaseException | None) -> None:
            if error is not None:
                log.warning("%s can't be updated, so the next start may take longer: %s", self._path, error)

        if not self._context.has_ended:
            self._context.io_threads.io.submit(work, ended)

    # --- in the I/O thread -----------------------------------------------------------------------

    def _with_memtables(self, view: View, flushed_index: int, index: int) -> Note | None:
        """Return the saved note, advanced to `index` by the memtables, or None if it does not fit."""
        note = self._load(flushed_index, index)
        if note is not None:
            note.advance(index, view.unflushed(*_KEY_RANGE), self._history)
        return note

    def _add_flush(self, tables: list[Table], after_index: int, index: int) -> None:
        """Advance the saved note to `index` with `tables`, which hold the writes after `after_index`."""
        note = self._load(after_index, index)
        if note is not None:
            runs = (
                run for table in tables for run in table.chunks(*_KEY_RANGE, blocks_per_read=BLOCKS_PER_READ)
            )
            note.advance(index, runs, self._history)
            self._save(note)

    def _load(self, index_min: int, index_max: int) -> Note | None:
        """Return the saved note, if it is of this timeline and between these indexes."""
        try:
            saved = read_small_file(self._disk, self._context.paths, small_files.EXPIRY)
        except (Corrupt, FormatTooNew) as error:  # expected after a power failure or a downgrade
            log.info("the note of expiring rows will be rebuilt: %s", error.message)
            return None
        if saved is None:
            return None

        timeline, note = saved
        return note if timeline == self._history.timeline and index_min <= note.index <= index_max else None

    def _save(self, note: Note) -> None:
        note.trim()
        write_unsynced(self._disk, self._path, encode(self._history.timeline, note))
