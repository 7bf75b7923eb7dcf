"""Finds the due rows of a queue by scanning and watching its table.

This is the fallback for a node before release 0.5.0, which does not offer rows to workers (offers.py).
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from contextlib import suppress

from neumann.client import reads
from neumann.client.rows import Row
from neumann.client.transport import Transport
from neumann.client.turn import Turn
from neumann.client.watch import newest_index, read_changes
from neumann.errors import Compacted
from neumann.format.job_rows import DUE, DueKey
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key


class QueueScan:
    """Hands out the first rows of a queue. The workers of one event loop share it, and so never collide.

    Attributes:
        busy: The keys not to hand out, because a worker is claiming that row or has skipped it.
            `DueRows.release` removes a key after the claim was tried, and `DueRows.skip` adds it again.
    """

    def __init__(self, transport: Transport, queue: str) -> None:
        self.busy: set[str] = set()
        self._transport = transport
        self._due_by_ns = transport.context.due_by_ns
        self._prefix = key(queue)
        self._turn = Turn()  # One worker at a time scans, or takes a row.
        self._scans_started = 0
        self._seeking_workers = 0  # How many workers have the turn, or wait for it.

        # The result of the latest scan.
        self._rows: deque[Row] = deque()  # Those not yet handed out, by due time.
        self._reached_end = False
        self._skipped_busy_rows = False

    async def next(self, deadline_s: float) -> Row | None:
        """Return a due row, which is now `busy`, or None at the deadline."""
        since = None
        while True:
            row, due_ns = await self._take_first()
            if row is not None or asyncio.get_running_loop().time() >= deadline_s:
                return row

            # A watch must start at an index from before the scan. Requesting it only now saves the request
            # for a worker that finds a row, while an idle one scans again.
            if since is None:
                since = await newest_index(self._transport)
            else:
                await self._wait(since, due_ns, deadline_s)
                since = None

    async def _take_first(self) -> tuple[Row | None, float]:
        """Return the first row and its due time, and mark the row as `busy`.

        If no row is due, return None and the time at which to look again.
        """
        scans_before = self._scans_started
        self._seeking_workers += 1
        try:
            async with self._turn:
                # Use another worker's scan only if it began after this call, so that it is up to date.
                while self._scans_started == scans_before or not (self._rows or self._reached_end):
                    await self._scan()

                due_ns = DueKey.parse(self._rows[0].key).time_ns if self._rows else math.inf
                now_ns = self._due_by_ns()
                if due_ns > now_ns:
                    if self._skipped_busy_rows:
                        # A busy row stays due if its claim is cancelled, and no change would show that.
                        return None, min(due_ns, now_ns + NS_PER_S)
                    return None, due_ns

                row = self._rows.popleft()
                self.busy.add(row.key)
                return row, due_ns
        finally:
            self._seeking_workers -= 1

    async def _wait(self, since: int, until_ns: float, deadline_s: float) -> None:
        """Wait until `until_ns`, the deadline, or the due time of a row written after index `since`.

        The deadline is in the event loop's time, which does not jump.
        """
        loop = asyncio.get_running_loop()
        with suppress(Compacted):  # The caller scans again.
            while True:
                until_due_s = (until_ns - self._due_by_ns()) / NS_PER_S
                left_s = min(until_due_s, deadline_s - loop.time())
                if left_s <= 0:
                    return

                changes, since = await read_changes(self._transport, DUE, self._prefix, since, left_s)
                for change in changes:
                    if change.packed is not None:  # A put, not a delete.
                        until_ns = min(until_ns, DueKey.parse(change.key).time_ns)

    async def _scan(self) -> None:
        """Read enough rows to have one for each seeking worker, apart from the busy rows."""
        self._rows = deque()
        self._reached_end = False
        self._scans_started += 1

        busy = set(self.busy)
        limit = len(busy) + self._seeking_workers
        rows = [row async for row in reads.Scan(self._transport, DUE, prefix=self._prefix, limit=limit)]

        self._rows = deque(row for row in rows if row.key not in busy)
        self._reached_end = len(rows) < limit
        self._skipped_busy_rows = len(self._rows) < len(rows)
