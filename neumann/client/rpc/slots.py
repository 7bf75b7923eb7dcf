"""Limits the requests that a client has in flight, so that further ones queue in the client."""

from __future__ import annotations

import asyncio
from collections import deque


class Slots:
    """A semaphore of which a task can take several slots at once. Tasks are served in order of arrival.

    With `asyncio.Semaphore`, two tasks could each hold some of their slots, and wait for the other's.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    async def take(self, count: int) -> None:
        """Wait for that many slots, which the caller holds until `release`."""
        if count <= self._free and not self._waiting:
            self._free -= count
            return

        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((count, turn))
        try:
            await turn
        except asyncio.CancelledError:
            # The slots may just have been granted. If not, the next task may need fewer.
            self.release(0 if turn.cancelled() else count)
            raise

    def release(self, count: int) -> None:
        """Give back that many slots, and grant them to the waiting tasks."""
        self._free += count
        while self._waiting:
            needed, turn = self._waiting[0]
            if not turn.cancelled():
                if needed > self._free:
                    return
                self._free -= needed
                turn.set_result(None)
            self._waiting.popleft()
