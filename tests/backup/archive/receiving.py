"""Runs the receiver of `wal-receive`, which streams a node's committed log into an archive directory.

test_receive.py runs it in the test's own process, and in a child process that it kills.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from neumann.backends.directory import DirectoryBackend
from neumann.backup.archive.receive import ReceiverLag, UnknownLag, receive
from neumann.backup.archive.receive_source import SourceNode
from neumann.env.disk import RealDisk
from neumann.env.net import RealNet

DISK = RealDisk()


class Receiving:
    """A receiver that reads from the node at `address`, and writes to `archive`.

    Attributes:
        through: The last index that it has reported as received.
        asks: The number of requests that it has sent.
    """

    def __init__(self, address: str, archive: Path) -> None:
        self.address = address
        self.archive = archive
        self.through = 0
        self.asks = 0

    async def run(self) -> None:
        """Receive until the task is cancelled or the receiver fails."""
        net = RealNet()

        async def ask(address: str, method: str, params: list[object], timeout_s: float) -> Any:
            self.asks += 1
            return await net.call(address, method, params, timeout_s)

        try:
            await receive(SourceNode(ask, [self.address]), self.target(), self.report)
        finally:
            await net.close()

    def target(self) -> Any:
        return DirectoryBackend(DISK, str(self.archive), b"12345678")

    def report(self, lag: ReceiverLag | UnknownLag) -> None:
        self.through = lag.last_index

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the receiver in the background within the block."""
        self.through = 0
        task = asyncio.create_task(self.run())
        try:
            yield
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
