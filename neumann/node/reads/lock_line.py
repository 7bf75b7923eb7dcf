"""The *line* of one lock: its waiters in order, and the one whose turn it is. lock_turns.py keeps the lines.

A waiter is in the line while the leader works on its request, and for `ABSENT_S` after the response. In that
time it has to ask again, or use its turn. A waiter that has lost earlier turns gets a longer one, or else
faster waiters would overtake it forever. All of this runs on the node's event loop.
"""

import asyncio
from bisect import bisect_left, insort
from collections.abc import Callable
from operator import attrgetter

ABSENT_S = 0.5
"""How long a waiter that hangs or dies can keep a free lock from the others."""
_DOUBLINGS_MAX = 4
"""Each turn that a waiter has lost doubles the length of its next one, this many times at most."""

Place = tuple[int, int]
"""The term in which a waiter arrived, and a number that rises with each arrival. The lowest is first."""

_ORDER = attrgetter("place", "ticket")


class Waiter:
    """One request of a waiter. `ticket` is the number by which its client identifies it.

    Attributes:
        woken: Resolved when the waiter may have become the first, or has been removed.
        timer: Removes the waiter, unless it asks again in time. None until it has its response.
    """

    def __init__(self, ticket: int, place: Place) -> None:
        self.ticket = ticket
        self.place = place
        self.woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.timer: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        if not self.woken.done():
            self.woken.set_result(None)


class Line:
    """The waiters of one lock. `on_empty` is called when the last one is removed.

    Attributes:
        called: The waiter whose turn it is. It no longer counts as the first.
        called_at: The applied index at the start of that turn.
    """

    def __init__(self, on_empty: Callable[[], object]) -> None:
        self.called: Waiter | None = None
        self.called_at = 0
        self._on_empty = on_empty
        self._by_ticket: dict[int, Waiter] = {}  # This includes `called`.
        self._queue: list[Waiter] = []  # The others, sorted by `_ORDER`.

    def __contains__(self, waiter: Waiter) -> bool:
        return self._by_ticket.get(waiter.ticket) is waiter

    def find(self, ticket: int) -> Waiter | None:
        return self._by_ticket.get(ticket)

    def is_first(self, waiter: Waiter) -> bool:
        return bool(self._queue) and self._queue[0] is waiter

    def join(self, ticket: int, place: Place) -> Waiter:
        """Add a waiter. It replaces an earlier request with this ticket, and inherits that one's place."""
        if earlier := self.find(ticket):
            place = earlier.place
            self._drop(earlier)

        waiter = self._by_ticket[ticket] = Waiter(ticket, place)
        insort(self._queue, waiter, key=_ORDER)
        return waiter

    def call_first(self, index: int) -> None:
        """Start the turn of the first waiter at this applied index."""
        self.called = self._queue.pop(0)
        self.called_at = index
        self._wake_first()

    def expect_back(self, waiter: Waiter, lost_turns: int) -> None:
        """Keep a waiter that gets its response now, but only for `ABSENT_S` or the length of its turn."""
        if waiter in self:
            doublings = min(lost_turns, _DOUBLINGS_MAX) if waiter is self.called else 0
            absent_s = ABSENT_S * 2**doublings
            waiter.timer = asyncio.get_running_loop().call_later(absent_s, self.remove, waiter)

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter, if it is still in the line. That ends its request or its turn."""
        if waiter not in self:
            return

        was_in_front = waiter is self.called or self.is_first(waiter)
        self._drop(waiter)
        if not self._by_ticket:
            self._on_empty()
        elif was_in_front:
            self._wake_first()

    def _drop(self, waiter: Waiter) -> None:
        del self._by_ticket[waiter.ticket]
        if waiter is self.called:
            self.called = None
        else:
            del self._queue[bisect_left(self._queue, _ORDER(waiter), key=_ORDER)]

        if waiter.timer is not None:
            waiter.timer.cancel()
        waiter.wake()

    def _wake_first(self) -> None:
        if self._queue:
            self._queue[0].wake()
