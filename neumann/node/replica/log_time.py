"""Log time: what time the next frame gets, and how accurate it is (decisions: The log).

The leader's clock gives the time, held to the median of the voters' clocks within a second. Log time never
goes back: after a clock was ahead, it creeps by 1 ns a frame until true time has caught up. A marker records
how accurate the time was since the marker before it, so that a restore knows which times mean nothing.

Clocks that are all wrong alike can't be noticed before they are corrected. Then the median steps, and
the next marker records it.
"""

from __future__ import annotations

from neumann.format.special import TIME_ERROR_MAX_NS, Marker
from neumann.node.replica.context import Context
from neumann.node.replica.peers import Peers
from neumann.raft.quorum import majority

_FROM_MEDIAN_MAX_NS = 1_000_000_000


class LogTime:
    """The time of a leader's frames. `last_ns` is that of the newest frame in the log.

    `has_stepped_back` means that the clocks were set back after the last marker. A marker records the size of
    a step but not its direction, so only a prompt reading shows from which time on the clocks repeat."""

    def __init__(self, context: Context, peers: Peers) -> None:
        self.last_ns = 0
        self._clock = context.env.clock
        self._raft = context.raft
        self._peers = peers
        self._forget_clocks()

    def _forget_clocks(self) -> None:
        self._median_ahead_ns: int | None = None
        self._worst_ns = self._error_ns = 0
        self._recorded_error = False
        self.has_stepped_back = False

    def became_leader(self) -> None:
        """Only what is seen in one leadership is compared. The first comparison is with the time of this
        moment, so a step before the first tick is noticed."""
        self._forget_clocks()
        self.watch()
        if self._median_ahead_ns is None:
            # The clocks disagree, but an election ends before all voters have replied. If a majority agrees
            # by the first tick, only its distance from the time of the first frames is an error.
            self._median_ahead_ns = self.next_ns() - self._clock.elapsed_ns()
            self._worst_ns = 0

    def next_ns(self) -> int:
        """The time for the next frame: above the last one's."""
        return max(self.last_ns + 1, self.now_ns())

    def now_ns(self) -> int:
        """The leader's wall clock, at most a second from the voters' median."""
        if self._raft.is_sole_voter:
            return self._clock.wall_ns()
        return self._held_to(self._median_ns(self._peers.voters_clocks()))

    def _held_to(self, median: int) -> int:
        now = self._clock.wall_ns()
        return min(max(now, median - _FROM_MEDIAN_MAX_NS), median + _FROM_MEDIAN_MAX_NS)

    def seen(self, time_ns: int) -> None:
        """A frame of this time is in the log."""
        self.last_ns = max(self.last_ns, time_ns)

    def watch(self) -> None:
        """Look at the clocks, at each tick of a leader and before each marker."""
        clocks = self._peers.voters_clocks()
        median = self._median_ns(clocks)
        spread = self._spread_ns(clocks)
        self._worst_ns = max(self._worst_ns, spread)
        if spread <= TIME_ERROR_MAX_NS:
            ahead, before = median - self._clock.elapsed_ns(), self._median_ahead_ns
            step_ns = 0 if before is None else ahead - before
            self._worst_ns = max(self._worst_ns, abs(step_ns))
            self.has_stepped_back |= step_ns < -TIME_ERROR_MAX_NS
            self._median_ahead_ns = ahead
        next_ns = max(self.last_ns + 1, self._held_to(median))
        self._error_ns = max(spread, abs(next_ns - median))

    def clocks_agree(self) -> bool:
        """Unlike `watch`, this records nothing, so it can be called before all voters have replied."""
        return self._spread_ns(self._peers.voters_clocks()) <= TIME_ERROR_MAX_NS

    def must_record(self) -> bool:
        """Whether log time became wrong, or was for a while, and no marker says so yet; or whether it is
        right again, or the clocks were set back meanwhile."""
        if self._recorded_error:
            return self._error_ns <= TIME_ERROR_MAX_NS or self.has_stepped_back
        return max(self._error_ns, self._worst_ns) > TIME_ERROR_MAX_NS

    def annotate(self, marker: Marker) -> Marker:
        """The marker, which is made now, with how true log time is. What comes later is for the next one."""
        clocks, worst = self._peers.voters_clocks(), self._worst_ns
        with_clocks = marker._replace(clock_ns=self._median_ns(clocks), spread_ns=worst, clocks=len(clocks))
        self._recorded_error = with_clocks.time_is_unreliable(self.next_ns())
        self._worst_ns = 0
        self.has_stepped_back = False
        return with_clocks

    def _median_ns(self, clocks: list[int]) -> int:
        """The lower of two."""
        return clocks[(len(clocks) - 1) // 2]

    def _spread_ns(self, clocks: list[int]) -> int:
        """How far apart the clocks of a majority are at least, or all clocks if fewer were heard. So one
        wrong clock among three, which can't move the median, counts for nothing."""
        near = min(majority(len(self._raft.voters)), len(clocks))
        return min(last - first for first, last in zip(clocks, clocks[near - 1 :], strict=False))
