"""Archives the end of the log with `archive_command`, at a shutdown or before an application exits.

The command normally gets only sealed segments. So `flush` first tries to seal the open segment. `finish` then
passes the remaining segments to the command, and the committed frames of an open one as a part file.
archiving.py calls both, and limits their time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from neumann.backup.archive.archiver import Archiver
from neumann.env.files import write_durable
from neumann.errors import Unavailable
from neumann.format import names
from neumann.node.replica.archive.archived_log import ReplicaLog, read_part
from neumann.node.replica.context import Context
from neumann.storage.wal.verify import verify_segment


class CommandTail:
    """The `TailUploader` (protector.py) for `archive_command`. Use it on the event loop.

    The argument `wait` is a function that waits for a condition. It returns False if an attempt to archive
    fails first, or if this node does not lead.
    """

    def __init__(
        self,
        context: Context,
        log: ReplicaLog,
        archiver: Archiver,
        wait: Callable[[Callable[[], bool]], Awaitable[bool]],
    ) -> None:
        self._context = context
        self._log = log
        self._archiver = archiver
        self._wait = wait
        self._pushing_tail = asyncio.Lock()

    async def flush(self) -> None:
        """Seal the open segment if it has writes, and wait for the archiver."""
        if self._log.client_entries(self._log.archiving().through) and self._context.state.pause is None:
            index = self._log.seal()
            await self._wait(lambda: self._log.archiving().through >= index)
        else:
            # Let a running command end. The shutdown would kill it, and `cp` would leave half a file.
            await self._wait(lambda: not self._log.sealed_segments(self._log.archiving().through))

    async def finish(self, replica: Context, through: int) -> None:
        """Run the command once for each waiting segment, and for the committed part of the open one."""
        after = self._archiver.pushed_through
        if not await self._archiver.push_history_at_shutdown():
            raise Unavailable(self._archiver.status.last_error)
        if after < replica.wal.base.index:
            raise Unavailable(f"this node's log begins after index {after + 1}")

        for segment in replica.wal.segments(after):
            if segment.last_index <= after or segment.first_index > through:
                continue

            is_part = not segment.sealed or segment.last_index > through
            if is_part:
                write_part = partial(_write_tail, replica, segment.first_index, through)
                path = await replica.io_threads.io.run(write_part)
            else:
                # The archive may have a good copy that this node does not know of. A command such as `cp`
                # would replace it, even with a corrupt file.
                path = segment.path
                await replica.io_threads.io.run(partial(verify_segment, replica.env.disk, path))

            try:
                if not await self._archiver.push_at_shutdown(path):
                    raise Unavailable(self._archiver.status.last_error)
            finally:
                if is_part:
                    replica.env.disk.unlink(path)

    async def upload_before_exit(self, replica: Context, through: int) -> None:
        """Archive the log through index `through` while the replica keeps running."""
        archiver = self._archiver

        def is_archived() -> bool:
            return archiver.pushed_through >= through

        def is_idle() -> bool:
            return archiver.has_history and not self._log.sealed_segments(archiver.pushed_through)

        # A leader's archiver gets one more attempt at the sealed segments.
        archiver.retry()
        if not await self._wait(lambda: is_archived() or is_idle()) and replica.leads:
            raise Unavailable(archiver.status.last_error)

        # Writes remain after those if no seal could be committed, as during a pause or without a quorum.
        async with self._pushing_tail:  # Concurrent calls would use the same scratch file.
            if not is_archived():
                await self.finish(replica, self._log.archivable_index())

    def delay(self, replica: Context, through: int) -> str:
        if self._archiver.pushed_through >= through:
            return ""
        return self._archiver.status.last_error or "archive_command has not ended"


def _write_tail(context: Context, first_index: int, last_index: int) -> str:
    """Write the committed frames of the open segment to a scratch file, and return its path."""
    path = f"{context.paths.scratch}/{names.tail_name(context.identity.timeline, first_index, last_index)}"
    header, frames = read_part(context, context.wal.point_before(first_index), last_index)
    data = b"".join([header, *(frame.data for frame in frames)])
    context.env.disk.make_dirs(context.paths.scratch)
    write_durable(context.env.disk, path, data)
    return path
