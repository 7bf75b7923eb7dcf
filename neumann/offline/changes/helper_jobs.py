"""Builds the JSON documents of GET /admin/changes, which the web console shows.

A node runs `summarize_changes` in a helper process (see server/changes.py). It reads a summary of changes or
a list of writers from the repository, and converts that to the types of documents.py.
"""

import json
from collections.abc import Callable
from functools import partial

from neumann.backup.archive.bound import Bound
from neumann.backup.archive.running import NOT_RUNNING, Running
from neumann.backup.archive.targets import Target
from neumann.backup.files.access import opened
from neumann.env.files import write_durable
from neumann.env.interfaces import Disk
from neumann.env.scratch import use_for_scratch
from neumann.errors import BadInput, BeyondArchive
from neumann.format.helper_messages import SummarizeChangesRequest, SummarizeChangesResult
from neumann.format.naming import UNNAMED, WITHOUT_SESSION
from neumann.format.times import time_text
from neumann.offline.changes.bounds import parse_bound
from neumann.offline.changes.documents import (
    BoundJson,
    BucketJson,
    GroupJson,
    LogWindowJson,
    OmittedJson,
    SummaryJson,
    WriterJson,
    WriterListJson,
)
from neumann.offline.changes.filters import Filter
from neumann.offline.changes.groups import Group, Omitted
from neumann.offline.changes.log_window import HistoryQuery
from neumann.offline.changes.samples import json_text, sample_json, shortened
from neumann.offline.changes.selection import RowSelection
from neumann.offline.changes.steps import NO_STEPS, timed_steps
from neumann.offline.changes.summary import Bucket, Summary, revert_options, summarize, writer_options
from neumann.offline.changes.writer_list import WriterList, folded, list_writers, run_json
from neumann.remedy import repository_options

_PROGRESS_INTERVAL_S = 1.0


def summarize_changes(disk: Disk, params: SummarizeChangesRequest) -> SummarizeChangesResult:
    """Summarize the changes of a table or a writer. Without either, list the writers."""
    use_for_scratch(params["scratch"])
    table, writer, field = params["table"], params.get("writer"), params.get("field")
    if field and not (table or writer):
        raise BadInput("the list of writers has no fields", remedy="add a table or a writer")

    steps = NO_STEPS
    if "progress" in params:
        steps = timed_steps(partial(save_progress, disk, params["progress"]), _PROGRESS_INTERVAL_S)

    with opened(params["location"], params["key_file"]) as (env, files):
        query = _parse_query(params, env.clock.wall_ns())
        document: SummaryJson | WriterListJson
        if table or writer:
            document = _summary_json(_read_or_empty(partial(summarize, env, files, steps=steps), query))
        else:
            document = _list_json(_read_or_empty(partial(list_writers, env, files, steps=steps), query))
    return {"summary": f"{json.dumps(document)}\n".encode()}


def _parse_query(params: SummarizeChangesRequest, now_ns: int) -> HistoryQuery:
    """Convert a request to a query. An empty parameter counts as not given."""
    return HistoryQuery(
        RowSelection([params["table"]] if params["table"] else None),
        Filter(writer=params.get("writer") or None, field=params.get("field") or None),
        since=parse_bound(params["since"], now_ns) if params["since"] else None,
        until=parse_bound(params["until"] or "latest", now_ns),
        running=Running(params["running"]) if params["running"] else NOT_RUNNING,
        command_options=repository_options(params["location"], params["key_file"]),
    )


def _read_or_empty[Result: (Summary, WriterList)](
    read: Callable[[HistoryQuery], Result], query: HistoryQuery
) -> Result:
    """Return `read(query)`, or an empty result with a note if the query starts after the end of the log."""
    try:
        return read(query)
    except BeyondArchive:
        # The log of an idle store ends before "1 hour ago", and only a write would extend it.
        if query.until != "latest" or not isinstance(query.since, Target):
            raise

        # Read the empty window at the end of the log, to learn when the log ends.
        result = read(query._replace(since="latest", filter=Filter()))
        if result.until.time_ns >= query.since.time_ns:
            raise
        return result._replace(notes=("the log in the repository ends before this range starts",))


def save_progress(disk: Disk, path: str, step: str, done: int, total: int, elapsed_s: float) -> None:
    """Replace the file that GET /admin/changes/progress returns."""
    progress = {"step": step, "done": done, "total": total, "elapsed_s": elapsed_s}
    write_durable(disk, path, json.dumps(progress).encode())


def _window_json(result: Summary | WriterList) -> LogWindowJson:
    return {"since": _bound_json(result.since), "until": _bound_json(result.until), "notes": result.notes}


def _list_json(listing: WriterList) -> WriterListJson:
    writers: list[WriterJson] = [
        {
            **run_json(item.selector, item.attempts),
            "title": item.title,
            "lines": [
                {"tables": line.tables, "puts": line.puts, "deletes": line.deletes} for line in item.lines
            ],
        }
        for item in folded(listing.runs)
    ]
    return {**_window_json(listing), "writers": writers}


def _summary_json(summary: Summary) -> SummaryJson:
    return {
        "table": next(iter(summary.tables), ""),
        "writer": next(iter(summary.filter.writers), ""),
        "field": summary.filter.field or "",
        **_window_json(summary),
        "changes": summary.changes,
        "revert_options": writer_options(summary),
        "groups": [_group_json(summary, group) for group in summary.groups],
        "omitted_groups": sum(omitted.groups for omitted in summary.omitted),
        "omitted": [_omitted_json(omitted) for omitted in summary.omitted],
        "buckets": [_bucket_json(bucket) for bucket in summary.buckets],
        "samples": [sample_json(change, summary.filter.field) for change in summary.samples],
    }


def _bound_json(bound: Bound) -> BoundJson:
    # The state before the first entry has no time.
    time = time_text(bound.time_ns) if bound.time_ns else None
    return {"index": bound.index, "time": time, "timeline": bound.timeline}


def _group_json(summary: Summary, group: Group) -> GroupJson:
    return {
        "table": group.likeness.table,
        "writer": UNNAMED if group.likeness.writer == WITHOUT_SESSION else group.likeness.writer,
        "kind": group.likeness.kind,
        "fields": group.likeness.fields,
        "usual": {name: shortened(json_text(value)) for name, value in group.usual.items()},
        "changes": group.changes,
        "entries": group.entries,
        "since": group.since,
        "until": group.until,
        "first_time": time_text(group.first_ns),
        "last_time": time_text(group.last_ns),
        "may_be_older": group.may_be_older,
        "other_tables": group.other_tables,
        "includes_others": group.includes_others,
        "is_period": group.is_period,
        "similar_changes": group.similar_changes,
        "revert_options": revert_options(summary, group),
        "samples": [sample_json(change, summary.filter.field) for change in group.samples],
    }


def _omitted_json(omitted: Omitted) -> OmittedJson:
    return {
        "table": omitted.table,
        "kind": omitted.kind,
        "fields": omitted.fields,
        "has_more_fields": omitted.has_more_fields,
        "groups": omitted.groups,
        "changes": omitted.changes,
    }


def _bucket_json(bucket: Bucket) -> BucketJson:
    return {
        "start_time": time_text(bucket.start_ns),
        "end_time": time_text(bucket.end_ns),
        "counts": bucket.counts,
        "since": bucket.since,
        "until": bucket.until,
    }
