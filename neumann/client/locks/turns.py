"""Asks the leader for a waiter's *turn* to take a lock, for contender.py.

The leader keeps the waiters in a line, and calls one at a time (node/reads/lock_turns.py). So a waiter writes
nothing, and a holder costs two log entries: the acquisition and the release.

A waiter polls instead if the leader has no room for its long poll, or has a full disk.
"""

import asyncio
from contextlib import suppress

from neumann.client.locks.lease import CLEANUP_S
from neumann.client.transport import Transport
from neumann.errors import BackPressure, DiskFull, NeumannError

_PAUSE_S_MIN = 0.1
_PAUSE_S_MAX = 4.0
"""The pause between two polls doubles up to this, so that thousands of waiters do not overload a node."""


class Turns:
    """The turns of one waiter, on one event loop. `ticket` identifies it to the leader."""

    def __init__(self, transport: Transport, name: str, ticket: int) -> None:
        self._transport = transport
        self._lifetime = transport.lifetime()
        self._name = name
        self._ticket = ticket

        self._place: object = None  # Its place in the line, once a leader has given it one.
        self._turn_count = 0  # If it asks again, it has lost all of these turns.
        self._may_be_in_line = False
        self._pause_s = _PAUSE_S_MIN

    async def try_once(self) -> bool:
        """Return whether it is this waiter's turn now. If not, it does not stay in the line."""
        return await self._request(0.0)

    async def wait(self) -> None:
        """Wait until it is this waiter's turn."""
        while True:
            try:
                is_turn = await self._request(self._transport.context.poll_s)
            except BackPressure:  # The leader has too many watchers.
                await self._pause()
                continue
            except DiskFull:  # A single node does not lead until it has space again.
                if self._place is None:
                    raise
                await self._pause()
                continue

            if is_turn:
                self._turn_count += 1
                return

    async def leave(self) -> None:
        """Leave the line, so that the next waiter need not wait until this one's turn has expired."""
        if self._may_be_in_line and self._lifetime.may_clean_up:
            with suppress(NeumannError, TimeoutError):
                async with asyncio.timeout(CLEANUP_S):
                    await self._transport.request("turn", (self._name, self._ticket, None, None, 0))

    async def _request(self, wait_s: float) -> bool:
        """Return whether the turn has come within `wait_s`."""
        params = (self._name, self._ticket, self._place, wait_s, self._turn_count)
        long_poll_s = 0.0 if self._place is None else wait_s  # The leader answers a newcomer at once.
        self._may_be_in_line = True
        try:
            is_turn, self._place = await self._transport.request("turn", params, long_poll_s)
        except NeumannError:
            self._may_be_in_line = False
            raise
        return bool(is_turn)

    async def _pause(self) -> None:
        # The jitter separates the polls of waiters that have arrived together.
        await asyncio.sleep(self._pause_s - self._transport.context.jitter_s(self._pause_s / 2))
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)
