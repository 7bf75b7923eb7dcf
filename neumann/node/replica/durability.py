"""Makes the vote and the log durable, and only then sends the replies that promise it.

These are steps 3 and 4 of a write (replica.py). `write` starts a batch on the event loop, `_write_and_sync`
writes it in the I/O thread, and `_batch_written` continues on the event loop.

The *core* is the Raft state machine of raft/. The *sync mark* is a file that records how far the log is
durable (sync_mark.py). Rule numbers refer to docs/internals/architecture.md.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from neumann.errors import DiskFull
from neumann.format.frame import ARRAY_HEADER_BYTES, HEADER_BYTES, Frame
from neumann.format.ids import Candidate
from neumann.format.message import Message
from neumann.format.node_files import SyncMark, Vote
from neumann.format.record import SLOT_COUNT
from neumann.node.replica.context import Context
from neumann.node.replica.peers import Peers
from neumann.node.replica.sync_mark import SyncMarkWriter
from neumann.storage.wal import Synced, TwoSlotFile, WriteBatch

_DISK_FULL_RETRY_S = 1.0
_SHORT_BYTES = 4096
"""The largest write that may be synced on the event loop instead of in the I/O thread."""
_FRAME_OVERHEAD_BYTES = HEADER_BYTES + ARRAY_HEADER_BYTES
_Addressed = tuple[str, Message]
"""A message, after the id of the node that it is for."""


class Durability:
    """Writes one replica's log and vote, in the order of the core: vote, truncation, frames, then replies.

    One I/O thread writes. A batch is everything that queued while the I/O thread wrote the batch before
    (group commit). The replies that promise durability are sent after the batch, in the order in which they
    were staged. Then the core is notified. Before a truncation, the sync mark is lowered, because it must
    never be ahead of the synced log (R16). A failed write is final: the node stops (R9). If the disk has no
    space for the next segment, the write is repeated until it has, and nothing is acknowledged meanwhile.

    The vote record also holds the floor. A node that lost acknowledged frames to corruption records there how
    far its log once reached, and votes only for candidates whose logs reach as far. When the node has caught
    up, the core forgets the floor, but the record keeps it until the next vote. That is safe, because a floor
    only makes a voter stricter.

    Call it on the event loop. Of its state, the I/O thread changes only `vote`.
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
        """The vote record as it was last written."""
        self.vote_sync_s = 0.0
        """How long each sync of the last vote took."""

        self._context = context
        self._peers = peers
        self._sync_mark = sync_mark
        self._vote_file = vote_file
        self._io_thread = context.io_threads.wal
        self._is_portless = not context.config.node.listen
        """Only a node without an RPC port may sync on its event loop, because no peers wait for it."""
        self._wal = context.wal
        self._clock = context.env.clock

        self._vote_staged: tuple[int, Candidate] | None = None
        """The (term, vote) that the next batch writes, if it has changed."""
        self._after_sync: list[_Addressed] = []
        """The messages that may be sent once the next batch is durable."""
        self._truncations = 0
        """`Ready.truncations` of the staged log, by which the core recognizes an outdated sync."""
        self.no_space: DiskFull | None = None
        """Why the current batch waits for a retry. A quota causes that even on a disk with free space."""
        self._writing = False
        """Whether a batch is in progress. There is at most one."""
        self._began_ns = 0
        """When the current batch began, on the monotonic clock."""
        self._stopped = False

    def stage(
        self, vote: tuple[int, Candidate] | None, after_sync: Sequence[_Addressed], truncations: int
    ) -> None:
        """Stage a vote, and the replies to send once it and the log staged so far are durable.

        `truncations` is the core's count of truncations for that log.
        """
        if vote is not None:
            self._vote_staged = vote
        self._after_sync.extend(after_sync)
        self._truncations = truncations

    def write(self) -> None:
        """Start the next batch, unless the I/O thread still writes the last one."""
        if self._writing or self._stopped:
            return

        batch = self._wal.take_batch()
        vote, self._vote_staged = self._vote_staged, None
        replies, self._after_sync = self._after_sync, []
        truncations = self._truncations
        if batch is None and vote is None:
            # Everything that these replies promise is durable already.
            if replies:
                self._send_replies(replies)
            return

        self._writing = True
        self._began_ns = self._clock.monotonic_ns()
        if batch is not None and batch.lower_to is not None:
            # The batch truncates the log, which must not end below the sync mark.
            position = batch.lower_to
            lowered = SyncMark(position.segment_first, position.offset, *position.point, 0, 0)
            write_batch = partial(self._write_batch, batch, vote, replies, truncations)
            self._sync_mark.lower(lowered, partial(self._mark_lowered, write_batch))
        else:
            self._write_batch(batch, vote, replies, truncations)

    def _mark_lowered(self, write_batch: Callable[[], None], error: BaseException | None) -> None:
        """Continue with a batch that truncates the log. After an error, the replica is about to end."""
        if error is None:
            write_batch()
        else:
            self._writing = False
            self._context.waiters.notify()

    def can_write_now(self, command_bytes: int) -> bool:
        """Return whether the frame of one command of this size can be synced on the event loop."""
        return (
            self._is_portless
            and not (self._writing or self._stopped)
            and self._io_thread.can_run_inline
            and command_bytes <= _SHORT_BYTES
            and self._wal.has_reserved(command_bytes + _FRAME_OVERHEAD_BYTES)
        )

    def write_now(self, frame: Frame) -> None:
        """Append a frame to the log and sync it. This requires `can_write_now`; StorageFailed is final."""
        began_ns = self._clock.monotonic_ns()
        self._record_sync(self._io_thread.run_inline(self._wal.append_now, frame), began_ns)

    @property
    def batch(self) -> int | None:
        """A number that identifies the batch being written, or None."""
        return self._began_ns if self._writing else None

    async def stop(self) -> None:
        """Start no further batch, and wait for the one being written."""
        self._stopped = True
        await self._context.waiters.until(lambda: not self._writing)

    def _write_batch(
        self,
        batch: WriteBatch | None,
        vote: tuple[int, Candidate] | None,
        replies: list[_Addressed],
        truncations: int,
    ) -> None:
        """Hand a batch to the I/O thread. A short append may run on the event loop instead."""
        floor = self._context.raft.floor if vote is not None else (0, 0)
        work = partial(self._write_and_sync, batch, vote, floor)
        done = partial(self._batch_written, batch, vote, replies, truncations)
        if self._is_portless and vote is None and batch is not None and batch.is_small_append(_SHORT_BYTES):
            self._io_thread.submit_short(work, done)
        else:
            self._io_thread.submit(work, done)

    def _write_and_sync(
        self, batch: WriteBatch | None, vote: tuple[int, Candidate] | None, floor: tuple[int, int]
    ) -> Synced | None:
        """In the I/O thread: write the vote and then the log. Both are durable when this returns."""
        if vote is not None:
            term, candidate = vote
            floor_term, floor_index = floor
            self.vote = self.vote._replace(
                term=term,
                voted_for=candidate.node_id,
                voted_storage=candidate.storage_id,
                floor_term=floor_term,
                floor_index=floor_index,
            )
            self._vote_file.write(self.vote)
        return batch.run() if batch is not None else None

    def _batch_written(
        self,
        batch: WriteBatch | None,
        vote: tuple[int, Candidate] | None,
        replies: list[_Addressed],
        truncations: int,
        synced: Synced | None,
        error: BaseException | None,
    ) -> None:
        """On the event loop: send the replies that waited, notify the core, and start the next batch."""
        self.no_space = error if isinstance(error, DiskFull) else None
        if isinstance(error, DiskFull) and not self._stopped:
            self._context.disk_full(error)
            retry = partial(self._write_batch, batch, vote, replies, truncations)
            asyncio.get_running_loop().call_later(_DISK_FULL_RETRY_S, retry)
            return

        self._writing = False
        if self._stopped:
            self._context.waiters.notify()
        if error is not None:
            self._context.fail(error)
            return
        if self._stopped:
            return

        self._record_sync(synced, self._began_ns)
        if vote is not None and batch is None:
            # Each slot of the vote file has its own sync.
            self.vote_sync_s = (self._clock.monotonic_ns() - self._began_ns) / SLOT_COUNT / 1e9

        # Once notified, the core may reply again immediately. These earlier replies must leave first.
        if replies:
            self._send_replies(replies)
        self._context.durable(synced, vote, truncations)

        self.write()
        if self._wal.retry_batch() is not None:
            asyncio.get_running_loop().call_later(_DISK_FULL_RETRY_S, self._retry_batch)

    def _record_sync(self, synced: Synced | None, began_ns: int) -> None:
        """Record how long a sync took, and let the sync mark follow it."""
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

    def _send_replies(self, replies: list[_Addressed]) -> None:
        for node_id, message in replies:
            self._peers.send(node_id, message)
