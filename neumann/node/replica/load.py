"""`LoadMeter`: estimates the share of time during which a client waits for this replica.

A backup yields to that load (backup/pacing.py). A rate of requests would not do as the measure, because it
falls when the node is short of CPU or its disk is slow. Nor would the CPU time of the process, which includes
the backup's own reads.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from neumann.env import Clock
from neumann.node.replica.metrics import Metrics

_REQUEST_S = 0.001
"""What each request counts for, in addition to the times that are measured. That is more than a small request
takes, so that a backup yields well before the node is saturated."""
_READ_S = 0.002
"""What a read counts for on top of that. It has no sync whose time would show that the machine is slow."""
_WINDOW_S = 0.25


class _Totals(NamedTuple):
    """Running totals at one moment. Only their differences have a meaning.

    Attributes:
        work_s: The time of syncing the log, applying it, and reading in threads, and _READ_S for each read.
        stall_s: How late the event loop has run the `ticks`, in total.
    """

    now_s: float
    requests: int
    work_s: float
    stall_s: float
    ticks: int


class LoadMeter:
    """Adds up the time for clients in short windows. Use it on the event loop.

    Writes and gets are taken from counters that exist anyway, so they pay nothing for this.

    Attributes:
        load: The share of the last complete window, from 0 to 1.
    """

    def __init__(self, clock: Clock, metrics: Metrics, applied_index: int) -> None:
        self.load = 0.0

        self._clock = clock
        self._metrics = metrics
        self._queries = 0
        # The reads that run in threads, and the time during which there has been at least one.
        self._reads_running = 0
        self._reading_s = 0.0
        self._reading_updated_s = self._now_s()

        self._before = self._totals(applied_index)

    def count_query(self) -> None:
        """Count a read of several rows, such as a page of a scan, a `find` or an SQL statement."""
        self._queries += 1

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count the duration of the block, in which a thread reads for a client."""
        self._update_reading_time()
        self._reads_running += 1
        try:
            yield
        finally:
            self._update_reading_time()
            self._reads_running -= 1

    def tick(self, applied_index: int) -> None:
        """Update `load` if the window is over. Call this after the tick's stall has been counted."""
        before = self._before
        if self._now_s() - before.now_s < _WINDOW_S:
            return

        after = self._before = self._totals(applied_index)
        # A request waits for the event loop about as long as a timer does.
        queueing_s = (after.stall_s - before.stall_s) / (after.ticks - before.ticks)
        requests_s = (after.requests - before.requests) * (_REQUEST_S + queueing_s)
        self.load = min(1.0, (requests_s + after.work_s - before.work_s) / (after.now_s - before.now_s))

    def _totals(self, applied_index: int) -> _Totals:
        self._update_reading_time()  # A long statement counts while it runs.
        metrics = self._metrics
        gets = sum(metrics.get_seconds.buckets) + sum(metrics.stale_get_seconds.buckets)
        reads = gets + self._queries
        work_s = metrics.fsync_seconds.total + metrics.apply_seconds.total + self._reading_s
        return _Totals(
            now_s=self._now_s(),
            # Log entries stand for the writes, because a follower works for them too.
            requests=applied_index + reads,
            work_s=work_s + reads * _READ_S,
            stall_s=metrics.loop_stall_seconds.total,
            ticks=sum(metrics.loop_stall_seconds.buckets),
        )

    def _update_reading_time(self) -> None:
        now_s = self._now_s()
        if self._reads_running:
            self._reading_s += now_s - self._reading_updated_s
        self._reading_updated_s = now_s

    def _now_s(self) -> float:
        return self._clock.monotonic_ns() / 1e9
