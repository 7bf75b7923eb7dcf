"""Counts the jobs of the job queues by state: waiting, delayed, running and failed.

Jobs are rows in system tables (format/job_rows.py), whose keys begin with the name of the queue:

    DUE     jobs that no worker has taken, in the order of their due times, and the timers of running jobs
    TAKEN   jobs that a worker has taken
    LEASES  the workers' leases, under the same keys as in TAKEN
    FAILED  jobs that have failed

Keys and write times are enough for counting, so no value is decoded.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from neumann.format.command import prefix_end, row_key, split_row_key
from neumann.format.job_rows import DUE, FAILED, LEASES, TAKEN, DueKey, is_timer
from neumann.format.job_states import JobCounts
from neumann.format.times import NS_PER_S
from neumann.format.tuple_keys import key, split_key
from neumann.storage.store.view import View, scan_range

if TYPE_CHECKING:
    from neumann.format.admin_replies import JobsReply


@dataclass
class Tally:
    """The job counts of one queue.

    Attributes:
        waiting: Jobs that are due, and have no worker.
        delayed: Jobs that are not due yet.
        waiting_since_ns: Since when the oldest waiting job has waited, or infinity if none waits.
        next_due_ns: When the next delayed job is due. Unless a row changes, the counts hold until then.
    """

    waiting: int = 0
    delayed: int = 0
    running: int = 0
    failed: int = 0
    waiting_since_ns: float = math.inf
    next_due_ns: float = math.inf

    def add_waiting(self, jobs: int, since_ns: int) -> None:
        self.waiting += jobs
        self.waiting_since_ns = min(self.waiting_since_ns, since_ns)

    def add_delayed(self, jobs: int, due_ns: int) -> None:
        self.delayed += jobs
        self.next_due_ns = min(self.next_due_ns, due_ns)

    def counts(self, now_ns: int) -> JobCounts:
        oldest_waiting_s = max(0, now_ns - self.waiting_since_ns) / NS_PER_S
        return JobCounts(self.waiting, self.delayed, self.running, self.failed, oldest_waiting_s)


class _QueueRows(NamedTuple):
    """Consecutive rows of one queue: their addresses (table and key), and when they were written."""

    queue: str
    rows: Sequence[str]
    times: Sequence[int]


def tally_jobs(view: View, now_ns: int, queue: str = "") -> dict[str, Tally]:
    """Count the jobs of one queue, or by default those of every queue that has rows."""
    tallies: defaultdict[str, Tally] = defaultdict(Tally)
    if queue:
        tallies[queue] = Tally()

    for group in _groups_by_queue(view, DUE, queue):
        jobs = [row for row in group.rows if not is_timer(row)]
        # The keys sort by due time, so the waiting jobs come before the delayed ones.
        waiting = bisect_left(jobs, row_key(DUE, key(group.queue, now_ns + 1)))
        if waiting:
            tallies[group.queue].add_waiting(waiting, _due_ns(jobs[0]))
        if delayed := len(jobs) - waiting:
            tallies[group.queue].add_delayed(delayed, _due_ns(jobs[waiting]))

    leased = {_key_of(row) for group in _groups_by_queue(view, LEASES, queue) for row in group.rows}
    for group in _groups_by_queue(view, TAKEN, queue):
        for row, taken_ns in zip(group.rows, group.times, strict=True):
            if _key_of(row) in leased:
                tallies[group.queue].running += 1
            else:
                # Its worker has died. Even if no other worker is left, the job must not seem to run forever.
                tallies[group.queue].add_waiting(1, taken_ns)

    for group in _groups_by_queue(view, FAILED, queue):
        tallies[group.queue].failed += len(group.rows)
    return dict(tallies)


def count_jobs(view: View, now_ns: int, queue: str = "") -> dict[str, JobCounts]:
    """Return the counts that `tally_jobs` finds, in the order of the queues' names."""
    tallies = tally_jobs(view, now_ns, queue)
    return {name: tallies[name].counts(now_ns) for name in sorted(tallies)}


def counts_to_json(queues: dict[str, JobCounts]) -> JobsReply:
    """Return the body of GET /admin/jobs."""
    return {
        "queues": [
            {
                "queue": name,
                "waiting": counts.waiting,
                "delayed": counts.delayed,
                "running": counts.running,
                "failed": counts.failed,
                "oldest_waiting_s": counts.oldest_waiting_s,
            }
            for name, counts in queues.items()
        ]
    }


def _groups_by_queue(view: View, table: str, queue: str) -> Iterator[_QueueRows]:
    """Yield the rows of `table` for one queue, or for all if `queue` is "". A queue may have many groups."""
    prefix = key(queue) if queue else ""
    for run in view.runs(*scan_range(table, start="", stop="", prefix=prefix)):
        start = 0
        while start < len(run.keys):
            # Parse only the first key of each group, because parsing a key costs far more than reading it.
            name, *_ = split_key(_key_of(run.keys[start]))
            stop = bisect_left(run.keys, row_key(table, prefix_end(key(name))), start)
            yield _QueueRows(name, run.keys[start:stop], run.times[start:stop])
            start = stop


def _key_of(row: str) -> str:
    _, job_key = split_row_key(row)
    return job_key


def _due_ns(row: str) -> int:
    return DueKey.parse(_key_of(row)).time_ns
