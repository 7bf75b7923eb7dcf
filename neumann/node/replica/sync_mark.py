"""Writes the sync mark, a small file that records how far the log is known to be durable.

After a crash, it tells a torn write from corruption: a bad frame after the mark may have been incomplete when
the power failed, but one before the mark was once intact (storage/wal/classify.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from neumann.format.node_files import SyncMark
from neumann.node.replica.context import Context
from neumann.storage.wal import TwoSlotFile

MARK_INTERVAL_S = 0.02
_Callback = Callable[[BaseException | None], None]


class SyncMarkWriter:
    """Writes one replica's sync mark, in its own I/O thread. The mark is never ahead of fdatasync (R16).

    Acknowledgements don't wait for it: the mark follows at most MARK_INTERVAL_S after `synced`. Before a
    truncation below the mark, `lower` makes a lower one durable, and no newer one is written until then.
    """

    def __init__(self, context: Context, file: TwoSlotFile[SyncMark], mark: SyncMark) -> None:
        self.written = mark
        self._context = context
        self._file = file
        self._wanted = mark
        self._timer: asyncio.TimerHandle | None = None
        self._in_flight: SyncMark | None = None
        self._after: list[_Callback] = []
        self._stopped = False

    def synced(self, segment_first: int, offset: int, index: int, term: int, chain: int) -> None:
        """fdatasync has covered the log up to here."""
        last = self._wanted
        self._wanted = SyncMark(
            segment_first, offset, index, term, chain, last.manifest_index, last.manifest_term
        )
        if self._timer is None:
            self._arm()

    def manifest(self, index: int, term: int) -> None:
        """A newer manifest is durable."""
        self._wanted = self._wanted._replace(manifest_index=index, manifest_term=term)
        self._arm()

    def lower(self, mark: SyncMark, then: _Callback) -> None:
        """Make sure that no mark above this one is on disk or will be, then call `then`. The log may be cut
        after that.

        It writes a mark only if a higher one was on disk, so the mark's frames are durable (R16). If the
        write fails, `then` gets the error, and nothing may be cut.
        """
        newest = self._in_flight or self.written
        highest = max(newest, self.written, key=lambda known: known.index)
        if self._wanted.index > mark.index:
            last, lowered = self._wanted, mark if highest.index > mark.index else newest
            self._wanted = lowered._replace(
                manifest_index=last.manifest_index, manifest_term=last.manifest_term
            )
        if highest.index <= mark.index:
            then(None)
            return
        self._after.append(then)
        self._write()

    def stop(self) -> None:
        """Write no mark any more, except what `last` gives."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def last(self, position: SyncMark) -> SyncMark:
        """The mark that an orderly stop has to write for this end of the log."""
        manifest = self._wanted
        return position._replace(
            manifest_index=manifest.manifest_index, manifest_term=manifest.manifest_term, clean=True
        )

    def _arm(self) -> None:
        if self._timer is None and not self._stopped:
            self._timer = asyncio.get_running_loop().call_later(MARK_INTERVAL_S, self._write)

    def _write(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._in_flight is not None or self._stopped:
            return
        mark, after = self._wanted, self._after
        self._in_flight, self._after = mark, []
        self._context.io_threads.mark.submit(
            partial(self._file.write, mark), partial(self._mark_written, mark, after)
        )

    def _mark_written(
        self, mark: SyncMark, after: list[_Callback], _: object, error: BaseException | None
    ) -> None:
        self._in_flight = None
        if error is not None:
            waiting, self._after = [*after, *self._after], []
            for then in waiting:
                then(error)
            self._context.fail(error)
            return
        self.written = mark
        for then in after:
            then(None)
        if self._after:
            self._write()
        elif self._wanted != mark:
            self._arm()
