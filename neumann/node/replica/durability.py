"""Makes vote and log durable, and sends replies only after that.

`Durability` does steps 3 and 4 of `Replica._handle_ready`. `SyncMarkWriter` records how far the log is
durable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from neumann.errors import DiskFull
from neumann.format.frame import ARRAY_HEADER_BYTES, HEADER_BYTES, Frame
from neumann.format.ids import Candidate
from neumann.format.message import Message
from neumann.format.node_files import SyncMark, Vote
from neumann.format.record import SLOT_COUNT
from neumann.node.replica.context import Context
from neumann.node.replica.peers import Peers
from neumann.storage.wal import Synced, TwoSlotFile, WriteBatch

MARK_INTERVAL_S = 0.02
_DISK_FULL_RETRY_S = 1.0
_SHORT_BYTES = 4096
_FRAME_OVERHEAD_BYTES = HEADER_BYTES + ARRAY_HEADER_BYTES
_Addressed = tuple[str, Message]
_Callback = Callable[[BaseException | None], None]


class Durability:
    """Writes one replica's log and vote, in the order of the core: vote, truncation, frames, then replies.

    One I/O thread writes. A batch is everything that queued while the I/O thread wrote the batch before
    (group commit). The replies that promise durability are sent after the batch, in the order in which they
    were staged. Then the core is notified. Before a truncation, the sync mark is lowered (R16). A failed
    write is final (R9). If the disk has no space for the next segment, the write is repeated until it has,
    and nothing is acknowledged meanwhile.

    The vote record also holds the core's floor. When the log reaches the floor again, the core drops it, but
    the vote is not written for that. So the floor on disk may be too high, but never too low.
    """

    def __init__(
        self,
        context: Context,
        peers: Peers,
        sync_mark: SyncMarkWriter,
        vote: Vote,
        vote_file: TwoSlotFile[Vote],
    ) -> None:
        self.vote = vote
        self.vote_sync_s = 0.0
        """How long each sync of the last vote took."""
        self._context = context
        self._peers = peers
        self._sync_mark = sync_mark
        self._vote_file = vote_file
        self._io_thread = context.io_threads.wal
        self._is_portless = not context.config.node.listen  # so no peer waits for this loop
        self._wal = context.wal
        self._clock = context.env.clock
        self._vote_staged: tuple[int, Candidate] | None = None
        self._after_sync: list[_Addressed] = []
        self._truncations = 0
        self._writing = False
        self._began_ns = 0
        self._stopped = False

    def stage(
        self, vote: tuple[int, Candidate] | None, after_sync: Sequence[_Addressed], truncations: int
    ) -> None:
        """Stage a vote, and replies to send when it and the log staged so far are durable. `truncations` is
        the core's count for that log."""
        if vote is not None:
            self._vote_staged = vote
        self._after_sync.extend(after_sync)
        self._truncations = truncations

    def write(self) -> None:
        """Start the next batch, unless the I/O thread still writes the last one."""
        if self._writing or self._stopped:
            return
        batch, vote, after = self._wal.take_batch(), self._vote_staged, self._after_sync
        truncations = self._truncations
        self._vote_staged, self._after_sync = None, []
        if batch is None and vote is None:
            if after:
                self._release(after)
            return
        self._writing = True
        self._began_ns = self._clock.monotonic_ns()
        if batch is not None and batch.lower_to is not None:
            position = batch.lower_to
            lowered = SyncMark(position.segment_first, position.offset, *position.point, 0, 0)

            def then(error: BaseException | None) -> None:
                if error is None:
                    self._write_batch(batch, vote, after, truncations)
                else:
                    self._writing = False
                    self._context.waiters.notify()

            self._sync_mark.lower(lowered, then)
        else:
            self._write_batch(batch, vote, after, truncations)

    def can_write_now(self, command_bytes: int) -> bool:
        """Whether the frame of one such command can be written and synced without leaving the loop."""
        return (
            self._is_portless
            and not (self._writing or self._stopped)
            and self._io_thread.can_run_inline
            and command_bytes <= _SHORT_BYTES
            and self._wal.has_reserved(command_bytes + _FRAME_OVERHEAD_BYTES)
        )

    def write_now(self, frame: Frame) -> None:
        """Append a frame to the log and sync it. Only while `can_write_now`. StorageFailed is final."""
        began_ns = self._clock.monotonic_ns()
        self._synced(self._io_thread.run_inline(self._wal.append_now, frame), began_ns)

    @property
    def batch(self) -> int | None:
        """A number that identifies the batch being written, or None."""
        return self._began_ns if self._writing else None

    async def stop(self) -> None:
        """Start no batch any more, and wait for the one being written."""
        self._stopped = True
        await self._context.waiters.until(lambda: not self._writing)

    def _write_batch(
        self,
        batch: WriteBatch | None,
        vote: tuple[int, Candidate] | None,
        after: list[_Addressed],
        truncations: int,
    ) -> None:
        floor = self._context.raft.floor if vote is not None else (0, 0)

        def work() -> Synced | None:
            if vote is not None:
                self.vote = self.vote._replace(
                    term=vote[0],
                    voted_for=vote[1].node_id,
                    voted_storage=vote[1].storage_id,
                    floor_term=floor[0],
                    floor_index=floor[1],
                )
                self._vote_file.write(self.vote)
            return batch.run() if batch is not None else None

        def done(synced: Any, error: BaseException | None) -> None:
            if isinstance(error, DiskFull) and not self._stopped:
                self._context.disk_full(error)
                # `done` must not name itself: the cycle would leave every batch to the garbage collector.
                again = partial(self._write_batch, batch, vote, after, truncations)
                asyncio.get_running_loop().call_later(_DISK_FULL_RETRY_S, again)
                return
            self._writing = False
            if self._stopped:
                self._context.waiters.notify()
            if error is not None:
                self._context.fail(error)
            elif not self._stopped:
                self._synced(synced, self._began_ns)
                if vote is not None and batch is None:
                    self.vote_sync_s = (self._clock.monotonic_ns() - self._began_ns) / SLOT_COUNT / 1e9
                # Before the core is notified: it may reply again at once, and replies must keep their order.
                if after:
                    self._release(after)
                self._context.durable(synced, vote, truncations)
                self.write()
                if self._wal.retry_batch() is not None:
                    asyncio.get_running_loop().call_later(_DISK_FULL_RETRY_S, self._retry_batch)

        if self._is_portless and vote is None and batch is not None and batch.is_small_append(_SHORT_BYTES):
            self._io_thread.submit_short(work, done)
        else:
            self._io_thread.submit(work, done)

    def _synced(self, synced: Synced | None, began_ns: int) -> None:
        self._context.metrics.fsync_seconds.observe_ns(self._clock.monotonic_ns() - began_ns)
        if synced is not None:
            self._sync_mark.synced(synced.segment_first, synced.offset, *synced.point)

    def _retry_batch(self) -> None:
        """Create the segment after a seal, for which the disk had no space.

        The seal takes effect only then, and no other write may come for a long time.
        """
        batch = self._wal.retry_batch()
        if batch is not None and not self._writing and not self._stopped:
            self._writing = True
            self._began_ns = self._clock.monotonic_ns()
            self._write_batch(batch, None, [], self._truncations)

    def _release(self, replies: list[_Addressed]) -> None:
        for node_id, message in replies:
            self._peers.send(node_id, message)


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

        def done(_: Any, error: BaseException | None) -> None:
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

        self._context.io_threads.mark.submit(lambda: self._file.write(mark), done)
