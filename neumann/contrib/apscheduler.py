"""A job store for APScheduler 3 (docs/guides/frameworks.md).

Each job has two rows, which one batch writes: key("job", id) with its state, and key("due", time, id) unless
it is paused. So a wakeup reads only the jobs that are due.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime

from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.schedulers.background import BackgroundScheduler

import neumann.sync
from neumann import Delete, Operation, Put, Row, key, split_key
from neumann.env.clock import RealClock
from neumann.errors import ConditionFailed, NeumannError
from neumann.format.command import prefix_end
from neumann.format.times import NS_PER_S


class NeumannScheduler(BackgroundScheduler):  # type: ignore[misc]
    """A BackgroundScheduler that survives errors of its job store.

    APScheduler's thread ends at one. Its process would go on leading, so no instance would run a job."""

    _retry_s = 0.0

    def _process_jobs(self) -> float | None:
        if (left_s := self._retry_s - RealClock.monotonic_ns() / NS_PER_S) > 0:
            return left_s  # a job whose run could not be recorded would run again at each wakeup
        try:
            wait_s: float | None = super()._process_jobs()
        except JobLookupError:  # another process has removed a job that was due
            return 0
        except NeumannError as error:
            wait_s = self.jobstore_retry_interval
            self._logger.warning("Error in the job store, retrying in %g s: %s", wait_s, error)
            self._retry_s = RealClock.monotonic_ns() / NS_PER_S + self.jobstore_retry_interval
        return wait_s


class NeumannJobStore(BaseJobStore):  # type: ignore[misc]
    """Keeps jobs in one table of a sync store, which the caller opens and closes."""

    def __init__(self, db: neumann.sync.Store, table: str = "apscheduler_jobs") -> None:
        super().__init__()
        self._db, self._table = db, table

    def lookup_job(self, job_id: str) -> Job | None:
        row = self._db.get(self._table, key("job", job_id))
        return None if row is None else self._restore(row)

    def get_due_jobs(self, now: datetime) -> list[Job]:
        due = self._db.scan(self._table, start=key("due"), stop=prefix_end(key("due", now)))
        entries = {key("job", split_key(row.key)[2]): row.key for row in due}
        rows = self._db.get_many(self._table, entries)
        # Another process may have removed, paused or rescheduled a job since the scan.
        return self._restore_all(row for row in rows if row and row.value["due"] == entries[row.key])

    def get_next_run_time(self) -> datetime | None:
        first = next(self._db.scan(self._table, prefix=key("due"), limit=1), None)
        return None if first is None else split_key(first.key)[1]

    def get_all_jobs(self) -> list[Job]:
        rows = self._db.scan(self._table, prefix=key("job"))
        return self._restore_all(sorted(rows, key=lambda row: (not row.value["due"], row.value["due"])))

    def add_job(self, job: Job) -> None:
        try:
            self._write(job.id, None, job)
        except ConditionFailed:
            raise ConflictingIdError(job.id) from None

    def update_job(self, job: Job) -> None:
        self._replace(job.id, job)

    def remove_job(self, job_id: str) -> None:
        self._replace(job_id, None)

    def remove_all_jobs(self) -> None:
        for row in self._db.scan(self._table, prefix=key("job")):
            with suppress(JobLookupError):
                self.remove_job(split_key(row.key)[1])

    def _replace(self, job_id: str, job: Job | None) -> None:
        while row := self._db.get(self._table, key("job", job_id)):
            with suppress(ConditionFailed):
                return self._write(job_id, row, job)
        raise JobLookupError(job_id)

    def _write(self, job_id: str, old: Row | None, job: Job | None) -> None:
        """Replace the rows of a job, unless they have changed since `old` was read."""
        table, name, revision = self._table, key("job", job_id), old.revision if old else None
        operations: list[Operation] = [Delete(table, old.value["due"])] if old and old.value["due"] else []
        if job is None:
            operations.append(Delete(table, name, revision))
        else:
            due = key("due", job.next_run_time, job_id) if job.next_run_time else ""
            value = {"due": due, "state": pickle.dumps(job.__getstate__())}
            operations.append(Put(table, name, value, if_absent=old is None, if_revision=revision))
            if due:
                operations.append(Put(table, due, {}))
        self._db.batch(operations)

    def _restore(self, row: Row) -> Job:
        job = Job.__new__(Job)
        job.__setstate__(pickle.loads(row.value["state"]))
        job._scheduler, job._jobstore_alias = self._scheduler, self._alias
        return job

    def _restore_all(self, rows: Iterable[Row]) -> list[Job]:
        """Like APScheduler's own stores, this removes a job that cannot be loaded: it would stay due."""
        jobs = []
        for row in rows:
            try:
                jobs.append(self._restore(row))
            except Exception:
                job_id = split_key(row.key)[1]
                self._logger.exception('Unable to restore job "%s" -- removing it', job_id)
                with suppress(ConditionFailed):
                    self._write(job_id, row, None)
        return jobs

    def __repr__(self) -> str:
        return f"<{type(self).__name__} (table={self._table})>"
