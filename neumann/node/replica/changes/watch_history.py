"""Lets watchers resume after a restart of the node, by refilling `RecentChanges` from the log.

A start replays only the log after the newest snapshot. Earlier frames are still in the log, but the log does
not record which entries were *skipped*, that is, had no effect: failed conditions, duplicate writes, writes
during a pause. So each snapshot saves that in `raft/skipped`. This file is local, and not part of the layout
digest that members compare.

The frames themselves are read when the first watcher needs them. Where the file does not cover the log,
watchers get Compacted.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

from neumann.config import Config, WalConfig
from neumann.env import Disk
from neumann.env.files import is_full, read_small_file, write_durable
from neumann.env.loggers import get_logger
from neumann.errors import Corrupt, NeumannError
from neumann.format import small_files
from neumann.format.frame import Frame, FrameHeader, Kind
from neumann.format.manifest import Manifest
from neumann.format.names import Paths
from neumann.format.node_files import Skipped, encode_skipped
from neumann.node.replica.changes.recent_changes import RecentChanges, bytes_in_memory
from neumann.node.replica.context import Context
from neumann.node.replica.files.repair import Repair

log = get_logger("neumann.replica.watch_history")


def read_skipped(
    disk: Disk, paths: Paths, manifest: Manifest, headers: Sequence[FrameHeader], config: Config
) -> Skipped:
    """Read which entries were skipped in the newest `watch_bytes_max` of the log up to the manifest.

    `headers` are those of the log's frames, oldest first. The result covers no entry if the file is missing
    or corrupt, or does not match the manifest.
    """
    end = manifest.point.index
    nothing_known = Skipped("", end, end, b"")
    try:
        saved = read_small_file(disk, paths, small_files.SKIPPED)
    except Corrupt as error:
        log.warning("watches cannot resume before index %d: %s", end, error.message)
        return nothing_known
    if saved is None:
        return nothing_known

    # Committed entries never change within a timeline, so a file that is ahead of the manifest is valid too.
    if saved.timeline != str(manifest.history.timeline) or not saved.after <= end <= saved.through:
        return nothing_known

    # The log is kept for this range. Frames without data take no memory, but need a limit too: a program that
    # only reads adds some in each run, and could otherwise never drop any log.
    bytes_left = config.limits.watch_bytes_max
    other_frames_left = max(config.wal.retain_entries, WalConfig().retain_entries)

    # Extend the range backwards by whole frames, as far as the file and both limits allow.
    after = end
    for header in reversed(headers):
        if header.first_index <= saved.after or bytes_left <= 0 or not other_frames_left:
            break
        if header.last_index > end:
            continue

        after = header.first_index - 1
        if header.kind is Kind.DATA:
            bytes_left -= bytes_in_memory(header)
        else:
            other_frames_left -= 1
    return Skipped(saved.timeline, after, end, saved.flags[after - saved.after : end - saved.after])


class WatchHistory:
    """Saves the skipped entries of `changes`, and loads the frames from before the start into it.

    Use it on the event loop. The disk is accessed in I/O threads.
    """

    def __init__(self, context: Context, repair: Repair, changes: RecentChanges, saved: Skipped) -> None:
        self._context = context
        self._repair = repair
        self._changes = changes
        self._loading: asyncio.Future[None] | None = None
        """Resolves when the read in progress ends. Concurrent calls of `load` share it."""
        changes.resume(saved.after, saved.flags)

    def save(self, index: int) -> None:
        """Save the skipped entries up to the snapshot marker at `index`, which was just applied.

        The I/O thread writes the file before that snapshot's manifest.
        """
        context = self._context
        changes = self._changes
        skipped = Skipped(str(context.identity.timeline), changes.known_after, index, changes.skipped_flags())

        def write() -> None:
            write_durable(context.env.disk, context.paths.skipped, encode_skipped(skipped))

        def done(_: object, error: BaseException | None) -> None:
            if is_full(error):
                log.warning("watch history will not survive a restart: %s", error)
            elif error is not None:
                context.fail(error)

        context.io_threads.io.submit(write, done)

    async def load(self, since: int) -> None:
        """Read the frames from before the start, if a watcher at this index needs them."""
        changes = self._changes
        wal = self._context.wal
        loadable_after = max(changes.known_after, wal.base.index)
        if not loadable_after <= since < changes.begin:
            return

        if self._loading is None:
            self._loading = asyncio.get_running_loop().create_future()
            read = partial(wal.read_frames, loadable_after, changes.begin)
            self._repair.submit(self._context.io_threads.read, read, self._loaded)
        await asyncio.shield(self._loading)

    def _loaded(self, frames: Sequence[Frame], error: BaseException | None) -> None:
        assert self._loading is not None
        loading, self._loading = self._loading, None
        loading.set_result(None)

        if error is None:
            self._changes.prepend(frames)
        elif isinstance(error, NeumannError | OSError):  # this watcher gets Compacted; the next one retries
            log.warning("cannot read the history of watches from the log: %s", error)
        else:
            self._context.fail(error)
