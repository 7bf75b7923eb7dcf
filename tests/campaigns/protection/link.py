"""The simulated link to the repository: its latency, and a bandwidth each way that all transfers share.

Blocking work takes effect in one step. Its result then waits until the link has carried its bytes.
"""

import asyncio
import math
from collections import Counter
from contextvars import copy_context

from neumann.backends.activity import note_received
from tests.sim.interfaces import SimIoThread

HANG_S = 25.0
_PIECE_BYTES = 8192


class Link:
    """It is also the pace of the threads that use it. During a blackout, calls hang.

    `needless_repeats` counts the attempts that began beside a download, or two uploads, of the same work."""

    def __init__(self, latency_s=0.005):
        self.latency_s = latency_s
        self.is_black = False
        self.bytes_per_s = {"up": math.inf, "down": math.inf}
        self.carried_bytes = Counter()
        self.needless_repeats = 0
        self._free_s = Counter()
        self._flowing = Counter()
        self._transfers = None

    def lane_s(self, random):
        return HANG_S if self.is_black else random.uniform(0.001, self.latency_s)

    def note_transfer(self, direction, size):
        """The `on_transfer` of a Storage. The context tells which call receives the bytes."""
        if self._transfers is not None and self.bytes_per_s[direction] < math.inf:
            self._transfers.append((direction, size, copy_context()))

    def note_attempt(self, work):
        self.needless_repeats += self._flowing[work, "down"] > 0 or self._flowing[work, "up"] > 1

    def record(self, work, transfers):
        """Run `work`, and add what it sends and receives to the list."""
        self._transfers = transfers
        try:
            return work()
        finally:
            self._transfers = None

    async def carry(self, work, transfers):
        """Concurrent transfers take turns, piece by piece."""
        loop = asyncio.get_running_loop()
        for direction, size, context in transfers:
            for offset in range(0, size, _PIECE_BYTES):
                piece = min(_PIECE_BYTES, size - offset)
                self.carried_bytes[direction] += piece
                begin_s = max(self._free_s[direction], loop.time())
                self._free_s[direction] = begin_s + piece / self.bytes_per_s[direction]
                flow = Counter({(work, direction): offset > 0})  # until then, nothing has arrived
                self._flowing += flow
                await asyncio.sleep(self._free_s[direction] - loop.time())
                self._flowing -= flow
                if direction == "down":
                    context.run(note_received)


class LinkThread(SimIoThread):
    """An I/O thread whose pace is a Link."""

    def submit(self, work, done):
        link, transfers = self._pace, []

        def carry(result, error):
            if transfers:
                task = self._loop.create_task(link.carry(work, transfers))
                task.add_done_callback(lambda _: done(result, error))
            else:
                done(result, error)

        link.note_attempt(work)
        super().submit(lambda: link.record(work, transfers), carry)
