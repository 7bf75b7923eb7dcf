"""Keeps the note that lets a prompt restart continue a run, for `WriterGuard` (one_writer.py).

lifecycle/holder_note.py explains the note, and reads and writes its file.
"""

import asyncio
from functools import partial

from neumann.env.interfaces import Env
from neumann.node.lifecycle import holder_note


class Note:
    """Writes the note of one data directory in a thread of its own. Use it on the event loop.

    Attributes:
        exists: Whether this run has found or written a note, and has not removed it since.
    """

    def __init__(self, env: Env, root: str) -> None:
        self.exists = False
        self._env = env
        self._root = root
        self._thread = env.io_thread("holder")
        self._update: asyncio.Future[None] | None = None

    def update(self, location: str, lock: str, *, is_holder: bool) -> None:
        """Renew or remove the note in the background, unless the last update is still in progress."""
        if self._update is None or self._update.done():
            self._update = asyncio.ensure_future(self._renew(location, lock) if is_holder else self.remove())

    async def _renew(self, location: str, lock: str) -> None:
        is_first, self.exists = not self.exists, True
        await self._thread.run(
            partial(holder_note.renew, self._env, self._root, location, lock, is_first=is_first)
        )

    async def remove(self) -> None:
        if self.exists:
            self.exists = False
            await self._thread.run(partial(holder_note.remove, self._env, self._root))

    def close(self) -> None:
        self._thread.close()
