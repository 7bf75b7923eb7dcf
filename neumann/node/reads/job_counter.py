"""The counts of jobs on this node: exact ones for clients, and cached ones for /metrics.

A count reads every job, so it runs in an I/O thread, and only on request. The write path keeps no counters.
"""

import asyncio
import heapq
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from neumann.env.loggers import get_logger
from neumann.format.job_states import STATES, JobCounts
from neumann.format.times import NS_PER_S
from neumann.node.lifecycle.host import Host
from neumann.node.reads.queries import LocalReads
from neumann.node.replica.metrics import Gauges
from neumann.node.replica.replica import Replica
from neumann.storage.store.job_counts import Tally, count_jobs, tally_jobs
from neumann.storage.store.view import View

log = get_logger(__name__)


EXPORTED_QUEUES_MAX = 200
"""Each queue adds five series to every scrape, and an application may have a queue for each of its users."""
_SCRAPE_WAIT_S = 0.05
_PAUSE_FACTOR = 50
"""The pause after a count for /metrics, as a multiple of its duration. So these take 2% of the time."""
_PAUSE_NS_MAX = 300 * NS_PER_S
_RETRY_NS = 60 * NS_PER_S


class _Position(NamedTuple):
    timeline: str
    applied_index: int


class _Cached(NamedTuple):
    """The newest count for /metrics.

    Attributes:
        exported: The tallies of the queues that appear in the metrics.
        queues: The number of queues with jobs, including those that are not exported.
        time_ns: The wall-clock time for which the counts hold.
        until_ns: When the next job becomes due, which outdates the counts.
        position: Which state was counted. A change outdates the counts too.
    """

    exported: dict[str, Tally]
    queues: int
    time_ns: int
    until_ns: float
    position: _Position | None


_UNKNOWN = _Cached(exported={}, queues=0, time_ns=0, until_ns=0, position=None)


class JobCounter:
    """Counts the jobs in this node's own rows. Only the event loop touches its state."""

    def __init__(self, host: Host, reads: LocalReads) -> None:
        self._host = host
        self._reads = reads
        self._clock = host.env.clock
        self._io_thread = host.env.io_thread("jobs")
        self._cached = _UNKNOWN
        self._next_count_ns: float = -math.inf  # the earliest monotonic time of the next recount

    async def exact(self, queue: str = "", now_ns: int | None = None) -> dict[str, JobCounts]:
        """Count one queue or all of them, linearizably. `now_ns` decides which jobs are due."""
        await self._reads.barrier()
        replica = self._reads.replica()
        if now_ns is None:
            now_ns = self._clock.wall_ns()
        return await self._read(replica, partial(count_jobs, replica.store.view(), now_ns, queue))

    async def refresh(self) -> None:
        """Update the gauges for a scrape. A long count continues in the background, for a later scrape."""
        replica = self._host.replica
        if replica is None:
            return

        # After a rejoin, the old counts are not merely late: their jobs may have been discarded.
        position = _position(replica)
        if self._cached.position is not None and self._cached.position.timeline != position.timeline:
            self._cached = _UNKNOWN

        cached = self._cached
        now_ns = self._clock.wall_ns()
        if cached.position == position and cached.time_ns <= now_ns < cached.until_ns:
            # The counts still hold, and only the waiting times have grown.
            self._cached = cached._replace(time_ns=now_ns)
        elif self._clock.monotonic_ns() >= self._next_count_ns:
            self._next_count_ns = math.inf  # Concurrent scrapes must not start further counts.
            counted = asyncio.Event()
            self._host.spawn(self._recount(replica, counted))
            with suppress(TimeoutError):
                async with asyncio.timeout(_SCRAPE_WAIT_S):
                    await counted.wait()

    def gauges(self) -> Gauges:
        """Return the numbers of the newest count."""
        cached = self._cached
        queues = {name: tally.counts(cached.time_ns) for name, tally in cached.exported.items()}
        return {
            "jobs": {(name, state): getattr(queues[name], state) for name in queues for state in STATES},
            "jobs_oldest_waiting_seconds": {name: counts.oldest_waiting_s for name, counts in queues.items()},
            "jobs_omitted_queues": max(0, cached.queues - EXPORTED_QUEUES_MAX),
            "jobs_counted_timestamp_seconds": cached.time_ns / NS_PER_S,
        }

    def close(self) -> None:
        """End the I/O thread."""
        self._io_thread.close()

    async def _recount(self, replica: Replica, counted: asyncio.Event) -> None:
        """Replace the cached counts, decide when the next count may begin, and set `counted`."""
        started_ns = self._clock.monotonic_ns()
        try:
            view = replica.store.view()
            count = partial(_count_for_export, view, _position(replica), self._clock.wall_ns(), self._cached)
            self._cached = await self._read(replica, count)
        except Exception as error:  # Clients can write any row to these tables, which must not stop the node.
            log.warning("the metrics lack the counts of jobs, because counting failed: %r", error)
            self._cached = _UNKNOWN
            pause_ns = _RETRY_NS
        else:
            pause_ns = min(_PAUSE_FACTOR * (self._clock.monotonic_ns() - started_ns), _PAUSE_NS_MAX)

        self._next_count_ns = self._clock.monotonic_ns() + pause_ns
        counted.set()

    async def _read[T](self, replica: Replica, count: Callable[[], T]) -> T:
        result: T = await replica.repair.read_with_repair(lambda: self._io_thread.run(count))
        return result


def _position(replica: Replica) -> _Position:
    return _Position(str(replica.identity.timeline), replica.applier.applied_index)


def _count_for_export(view: View, position: _Position, now_ns: int, previous: _Cached) -> _Cached:
    """Count the jobs, and choose the queues that /metrics exports. This runs in the I/O thread."""
    tallies = tally_jobs(view, now_ns)
    until_ns = min((tally.next_due_ns for tally in tallies.values()), default=math.inf)

    # Keep the queues that have waited longest, so that the limit hides no alert.
    names = heapq.nsmallest(EXPORTED_QUEUES_MAX, tallies, key=lambda name: tallies[name].waiting_since_ns)
    # An empty queue has no rows. Its series drop to zero, because a gap would look like an outage.
    names += [name for name in previous.exported if name not in tallies]

    exported = {name: tallies.get(name, Tally()) for name in sorted(names[:EXPORTED_QUEUES_MAX])}
    return _Cached(exported, len(tallies), now_ns, until_ns, position)
