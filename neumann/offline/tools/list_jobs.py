"""Lists the jobs of queues for `neumann-admin jobs`, from a running node or a store's files.

A job's state follows from the internal table that holds its row (see format/job_rows.py), as in `Queue.jobs`:

    delayed   in DUE, and not due yet
    waiting   in DUE and due; or in TAKEN without a lease, so that it waits for another worker
    running   in TAKEN, with a lease in LEASES
    failed    in FAILED
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from neumann.format.job_rows import DUE, FAILED, LEASES, TAKEN
from neumann.format.job_states import JobState
from neumann.format.times import time_text
from neumann.format.tuple_keys import key, split_key
from neumann.offline.tools.export_sources import ExportSource, Row


class ListedJob(NamedTuple):
    """A job, with its value in JSON form. `time` is when it is due, was delivered, or has failed."""

    queue: str
    id: str
    time: str
    value: Any
    attempts: int
    error: str


def list_jobs(source: ExportSource, queue: str, state: JobState, now_ns: int) -> Iterator[ListedJob]:
    """Yield the jobs of one queue, or of all if `queue` is empty. `now_ns` decides which jobs are due."""
    prefix = key(queue) if queue else ""
    if state == "failed":
        yield from (_job_of(row, row.time) for row in source.rows(FAILED, prefix))
    if state in ("waiting", "running"):
        yield from (_job_of(row, row.time) for row in _taken_rows(source, prefix, state))
    if state in ("waiting", "delayed"):
        yield from _undelivered_jobs(source, prefix, state, now_ns)


def _undelivered_jobs(source: ExportSource, prefix: str, state: JobState, now_ns: int) -> Iterator[ListedJob]:
    """Yield the jobs in DUE that are in `state`, which is "waiting" or "delayed"."""
    for row in source.rows(DUE, prefix):
        match split_key(row.key):
            case _queue, int() as due_ns, _job_id:  # This skips timers, whose keys have a fourth part.
                job_state = "waiting" if due_ns <= now_ns else "delayed"
                if job_state == state:
                    yield _job_of(row, time_text(due_ns))


def _taken_rows(source: ExportSource, prefix: str, state: JobState) -> list[Row]:
    """Return the rows of delivered jobs that are in `state`, which is "running" or "waiting"."""
    taken = list(source.rows(TAKEN, prefix))
    leased = {row.key for row in source.rows(LEASES, prefix)}
    if state == "running":
        return [row for row in taken if row.key in leased]

    # A job that finished between the two scans has no lease either, so check that its row is still there.
    return [row for row in taken if row.key not in leased and source.get(TAKEN, row.key) == row]


def _job_of(row: Row, time: str) -> ListedJob:
    """Decode the row of a job. A malformed row is listed too, so that it can be cancelled."""
    queue, *_, job_id = split_key(row.key)
    match row.value:
        case {"value": value, "attempts": int() as attempts, "error": str() as error}:
            return ListedJob(queue, job_id, time, value, attempts, error)
    return ListedJob(queue, job_id, time, row.value, 0, "its row is malformed")
