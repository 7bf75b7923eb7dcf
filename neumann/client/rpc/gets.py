"""Sends a group of gets as if it were one request, because a task and a timer cost more than a get."""

from __future__ import annotations

from collections.abc import Sequence

from neumann.client.row_cache import Version
from neumann.client.rpc.link import Link
from neumann.client.transport import Address

GETS_MAX = 50
"""The most gets of a group. It waits for a slot for each, so this is far below the number of slots."""


class Gets:
    """The state of a group of gets across its attempts. The node sees an ordinary request for each row."""

    def __init__(self, rows: Sequence[Address], stale: bool) -> None:
        self._rows = rows
        self._stale = stale
        self._received: dict[Address, Version] = {}

    async def attempt(self, link: Link) -> list[Version]:
        """Request the rows that have no response yet, and return the versions of all rows, in order."""
        missing = [row for row in self._rows if row not in self._received]
        calls = [link.call("get", (table, key, self._stale)) for table, key in missing]
        try:
            for call in calls:
                await call
        finally:
            # After an error or a timeout, keep what has arrived. Otherwise a slow link would carry it again.
            for row, call in zip(missing, calls, strict=True):
                if not call.done():
                    call.cancel()
                elif not call.cancelled() and call.exception() is None:
                    self._received[row] = call.result()
        return [self._received[row] for row in self._rows]
