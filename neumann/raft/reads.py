"""ReadIndex (thesis 6.4): which reads wait for which heartbeat round.

A read is linearizable at the commit index with which its round began, once a majority has acknowledged that
round or a later one: that proves that no other node led when the round was sent. All reads that came since
the last round share the next one. At most ROUNDS_OUT_MAX rounds with reads are open at a time.
"""

from __future__ import annotations

from collections import deque

ROUNDS_OUT_MAX = 2
NO_ROUND = 0
"""The round of a reply to no message of its own term. Rounds begin at 1, so it confirms no read."""


class Reads:
    """The reads that are not confirmed yet, in order. Each is a token that the caller has chosen."""

    __slots__ = ("_out", "waiting")

    def __init__(self) -> None:
        self.waiting: list[int] = []
        """The tokens of the reads that no round covers yet."""
        self._out: deque[tuple[int, int, list[int]]] = deque()
        """(round, the thesis's readIndex, tokens) of each unconfirmed round, oldest first."""

    def add(self, token: int) -> None:
        """Add a read that no round covers yet."""
        self.waiting.append(token)

    def want_round(self) -> bool:
        """Whether a round should begin now for the waiting reads."""
        return bool(self.waiting) and len(self._out) < ROUNDS_OUT_MAX

    def begin(self, round_number: int, commit_index: int) -> None:
        """Begin a round. It covers all waiting reads."""
        assert not self._out or self._out[-1][0] < round_number
        if self.waiting:
            self._out.append((round_number, commit_index, self.waiting))
            self.waiting = []

    def confirm(self, round_number: int) -> list[tuple[int, int]]:
        """A majority acknowledged this round: returns (token, index) of every read that this confirms."""
        settled: list[tuple[int, int]] = []
        while self._out and self._out[0][0] <= round_number:
            _, index, tokens = self._out.popleft()
            settled += [(token, index) for token in tokens]
        return settled

    def abandon(self) -> list[int]:
        """Leadership ended: returns every token that will never be confirmed."""
        lost = [token for _, _, tokens in self._out for token in tokens] + self.waiting
        self._out.clear()
        self.waiting = []
        return lost
