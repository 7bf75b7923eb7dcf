"""The simulated link to the repository: its latency, and a bandwidth each way that all transfers share.

Blocking work takes effect on the repository in one step, while the link records the sizes of its transfers.
Its result is then held back until the link has carried those bytes. world.py gives the link to the nodes'
threads and jobs.
"""

import asyncio
import math
from collections import Counter
from contextvars import copy_context

from neumann.backends.activity import note_received
from tests.sim.interfaces import SimIoThread

HANG_S = 25.0
"""How long a call takes that begins while the link hangs."""
_PIECE_BYTES = 8192


class Link:
    """A link with the directions "up" (to the repository) and "down". Its bandwidth is unlimited by default.

    Attributes:
        is_hanging: While this is set, new calls hang instead of failing.
        carried_bytes: The bytes carried so far in each direction, while its bandwidth was limited.
        needless_repeats: Counts the attempts that began during a download, or two uploads, of the same work.
    """

    def __init__(self, latency_s=0.005):
        self.latency_s = latency_s
        self.is_hanging = False
        self.bytes_per_s = {"up": math.inf, "down": math.inf}
        self.carried_bytes = Counter()
        self.needless_repeats = 0
        self._free_s = Counter()  # by direction: when the link is free again
        self._flowing = Counter()  # by (work, direction): the transfers that are making progress
        self._transfers = None  # the list that `record` is filling

    def io_duration_s(self, random):
        """Draw the duration of one piece of work. A simulated I/O thread calls this on its `pace`."""
        return HANG_S if self.is_hanging else random.uniform(0.001, self.latency_s)

    def note_transfer(self, direction, size):
        """Record a transfer that a Storage reports. The context identifies the call that gets the bytes."""
        if self._transfers is not None and self.bytes_per_s[direction] < math.inf:
            self._transfers.append((direction, size, copy_context()))

    def note_attempt(self, work):
        is_downloading = self._flowing[work, "down"] > 0
        is_uploading_twice = self._flowing[work, "up"] > 1
        if is_downloading or is_uploading_twice:
            self.needless_repeats += 1

    def record(self, work, transfers):
        """Run `work`, and append what it sends and receives to `transfers`."""
        self._transfers = transfers
        try:
            return work()
        finally:
            self._transfers = None

    async def carry(self, work, transfers):
        """Wait until the recorded transfers have passed. Concurrent ones take turns, piece by piece."""
        loop = asyncio.get_running_loop()
        for direction, size, context in transfers:
            for offset in range(0, size, _PIECE_BYTES):
                piece = min(_PIECE_BYTES, size - offset)
                self.carried_bytes[direction] += piece
                begin_s = max(self._free_s[direction], loop.time())
                self._free_s[direction] = begin_s + piece / self.bytes_per_s[direction]

                # A transfer makes visible progress only once its first piece has arrived.
                flow = Counter({(work, direction): offset > 0})
                self._flowing += flow
                await asyncio.sleep(self._free_s[direction] - loop.time())
                self._flowing -= flow
                if direction == "down":
                    context.run(note_received)


class LinkThread(SimIoThread):
    """An I/O thread that delivers each result only after its `pace`, a Link, has carried the bytes."""

    def submit(self, work, done):
        link = self._pace
        transfers = []

        def carry(result, error):
            if transfers:
                task = self._loop.create_task(link.carry(work, transfers))
                task.add_done_callback(lambda _: done(result, error))
            else:
                done(result, error)

        link.note_attempt(work)
        super().submit(lambda: link.record(work, transfers), carry)
