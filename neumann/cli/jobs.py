"""`jobs`: the counts of the queues, and listing, retrying and discarding failed jobs."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

import click

from neumann.cli import output, settings
from neumann.cli.call import Call, subcommand
from neumann.cli.connecting import connect, connect_option
from neumann.cli.rows.node_rows import NodeRows
from neumann.client.queues.backlog import node_cannot_count
from neumann.client.queues.job import queue_name
from neumann.env.disk import RealDisk
from neumann.errors import BadInput, ConditionFailed, Unavailable
from neumann.format.job_rows import FAILED
from neumann.format.job_states import STATES
from neumann.format.tuple_keys import key, split_key
from neumann.offline.tools.export_sources import Row, ViewSource
from neumann.offline.tools.stopped_store import StoppedStore, read_stopped
from neumann.remedy import admin_command
from neumann.storage.store.job_counts import count_jobs, counts_to_json
from neumann.sync.queue import SyncQueue


@subcommand("jobs")
@click.argument("queue", required=False)
@click.option("--failed", is_flag=True, help="List failed jobs: queue, id, time, attempts, error, value.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="List at most N jobs. Default: all.")
@click.option("--retry", multiple=True, metavar="ID", help="Run this failed job again. Repeatable.")
@click.option("--retry-all", is_flag=True, help="Run all failed jobs of QUEUE again.")
@click.option("--discard", multiple=True, metavar="ID", help="Delete this failed job. Repeatable.")
@click.option("--discard-all", is_flag=True, help="Delete all failed jobs of QUEUE, after a confirmation.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@connect_option
def jobs(
    call: Call,
    queue: str | None,
    failed: bool,
    limit: int | None,
    retry: tuple[str, ...],
    retry_all: bool,
    discard: tuple[str, ...],
    discard_all: bool,
    yes: bool,
    addresses: str | None,
) -> None:
    """Count the jobs of each queue, or list, retry or discard failed jobs.

    --data-dir also counts and lists the jobs of a stopped store without peers.
    """
    queue = "" if queue is None else queue_name(queue)
    actions = sum(map(bool, (failed, retry, retry_all, discard, discard_all)))
    if actions > 1:
        message = "--failed, --retry, --retry-all, --discard and --discard-all are mutually exclusive"
        raise BadInput(message, remedy="give one")
    if limit is not None and not failed:
        raise BadInput("--limit applies only to --failed", remedy="omit it")
    if not actions:
        counts = _counts(call, queue)
        call.show(counts, lambda: _counts_text(counts["queues"]))
    elif failed:
        for row in islice(_failed_rows(call, queue), limit):
            output.write(_failed_text(call, row))
    elif not queue:
        raise BadInput("QUEUE is missing", remedy=f"{admin_command('jobs')} lists the queues")
    else:
        with connect(call, addresses) as store:
            target = store.queue(queue)
            ids = _select(target, retry or discard)
            if discard_all and ids:
                call.confirm(f"Delete {_jobs_text(len(ids))} of {output.one_line(queue)}?", yes)
            if retry or retry_all:
                _apply(call, target.retry, ids, "retried")
            else:
                _apply(call, target.discard, ids, "discarded")


def _stopped_store(call: Call) -> StoppedStore | None:
    """Return the rows in --data-dir, or None if a node has to serve them."""
    if call.admin is not None or call.node_dir is None:
        return None
    try:
        call.node.get("/health/live")
    except Unavailable:
        store = read_stopped(RealDisk(), settings.absolute(call.node_dir))
        if not isinstance(store, StoppedStore):
            raise
        return store
    return None


def _counts(call: Call, queue: str) -> dict[str, Any]:
    if stopped := _stopped_store(call):
        return counts_to_json(count_jobs(stopped.view, time.time_ns(), queue))
    try:
        return dict(call.node.get("/admin/jobs", {"queue": queue}).body)
    except BadInput as error:
        if not error.message.endswith(": Not Found"):  # An unknown route has no error code of its own.
            raise
        raise node_cannot_count() from error


def _counts_text(queues: Sequence[Mapping[str, Any]]) -> str:
    if not queues:
        return "no jobs"
    rows = []
    for counts in queues:
        oldest = output.duration(counts["oldest_waiting_s"]) if counts["waiting"] else None
        rows.append([counts["queue"], *(counts[state] for state in STATES), oldest])
    return output.table(["queue", *STATES, "oldest waiting"], rows)


def _failed_rows(call: Call, queue: str) -> Iterable[Row]:
    prefix = key(queue) if queue else ""
    if stopped := _stopped_store(call):
        return ViewSource(stopped.view, stopped.manifest.history, time.time_ns()).rows(FAILED, prefix)
    return NodeRows(call).rows(FAILED, prefix)


def _failed_text(call: Call, row: Row) -> str:
    queue, job_id = split_key(row.key)
    job = row.value
    if call.as_json:
        return json.dumps({"queue": queue, "id": job_id, "time": row.time, **job}, ensure_ascii=False)
    value = json.dumps(job["value"], ensure_ascii=False)
    return "\t".join(map(output.one_line, (queue, job_id, row.time, job["attempts"], job["error"], value)))


def _select(queue: SyncQueue[Any], given: Sequence[str]) -> list[str]:
    """Return the given ids, or those of all failed jobs. A mistyped id is refused before any job changes."""
    failed = {job.id for job in queue.jobs("failed")}
    for job_id in given:
        if job_id not in failed:
            raise ConditionFailed(
                f"the queue {queue.name!r} has no failed job {job_id!r}; nothing was changed",
                remedy="list the failed jobs with --failed",
                detail={"queue": queue.name, "job": job_id},
            )
    return sorted(set(given) or failed)


def _apply(call: Call, action: Callable[[str], None], ids: Sequence[str], outcome: str) -> None:
    """Change one job after the other, and report how many were changed even after an error."""
    done = 0
    try:
        with output.progress(outcome, quiet=call.quiet) as advance:
            for job_id in ids:
                action(job_id)
                done += 1
                if advance is not None:
                    advance(done, len(ids))
    finally:
        call.show({outcome: done}, lambda: f"{outcome} {_jobs_text(done)}")


def _jobs_text(number: int) -> str:
    return "1 failed job" if number == 1 else f"{number:,} failed jobs"
