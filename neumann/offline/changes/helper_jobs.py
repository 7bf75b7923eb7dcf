"""The summary of a table as the JSON document of GET /admin/changes. It runs in a helper process of a node.

Values are shortened JSON text, so that the document stays small, and JavaScript rounds no number.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import partial
from typing import Any

from neumann.backup.archive.targets import Target
from neumann.backup.files.access import opened
from neumann.client.undo.fields import changed_fields
from neumann.client.undo.row_change import RowChange
from neumann.env.interfaces import Disk
from neumann.env.scratch import use_for_scratch
from neumann.errors import BeyondArchive
from neumann.format import values
from neumann.format.times import time_text
from neumann.offline.changes.bounds import Bound, parse_bound
from neumann.offline.changes.summary import Bucket, Group, TableSummary, revert_options, summarize

_VALUE_CHARS = 160
_CONTEXT_CHARS = 20
"""How much of their common start two long values keep."""
_FIELDS_MAX = 8


def summarize_changes(disk: Disk, params: Mapping[str, Any]) -> dict[str, Any]:
    """params: location, key_file, running (a timeline), scratch (a directory), table, since and until
    ("" for the default). Result: summary, as JSON in UTF-8."""
    use_for_scratch(params["scratch"])
    with opened(params["location"], params["key_file"]) as (env, files):
        now_ns = env.clock.wall_ns()
        since = parse_bound(params["since"], now_ns) if params["since"] else None
        until = parse_bound(params["until"] or "latest", now_ns)
        between = partial(summarize, env, files, params["table"], running=params["running"])
        try:
            summary = between(since, until)
        except BeyondArchive:
            # The log of an idle store ends before "1 hour ago", and only a write would extend it.
            if until != "latest" or not isinstance(since, Target):
                raise
            summary = between("latest", "latest")
            if summary.until.time_ns >= since.time_ns:
                raise
            summary = summary._replace(notes=("the log in the repository ends before this range starts",))
    return {"summary": f"{json.dumps(_summary_json(summary))}\n".encode()}


def _summary_json(summary: TableSummary) -> dict[str, Any]:
    return {
        "table": summary.table,
        "since": _bound_json(summary.since),
        "until": _bound_json(summary.until),
        "notes": summary.notes,
        "changes": summary.changes,
        "groups": [_group_json(summary.table, group) for group in summary.groups],
        "omitted_groups": summary.omitted_groups,
        "buckets": [_bucket_json(bucket) for bucket in summary.buckets],
        "samples": [_sample_json(change) for change in summary.samples],
    }


def _bound_json(bound: Bound) -> dict[str, Any]:
    """The state before the first entry has no time."""
    time = time_text(bound.time_ns) if bound.time_ns else None
    return {"index": bound.index, "time": time, "timeline": bound.timeline}


def _group_json(table: str, group: Group) -> dict[str, Any]:
    return {
        "kind": group.kind,
        "fields": group.fields,
        "usual": {name: _shortened(_json_text(value)) for name, value in group.usual.items()},
        "changes": group.changes,
        "entries": group.entries,
        "since": group.since,
        "until": group.until,
        "first_time": time_text(group.first_ns),
        "last_time": time_text(group.last_ns),
        "other_tables": group.other_tables,
        "revert_options": revert_options(table, group),
        "samples": [_sample_json(change) for change in group.samples],
    }


def _bucket_json(bucket: Bucket) -> dict[str, Any]:
    return {
        "start_time": time_text(bucket.start_ns),
        "end_time": time_text(bucket.end_ns),
        "counts": bucket.counts,
        "since": bucket.since,
        "until": bucket.until,
    }


def _sample_json(change: RowChange) -> dict[str, Any]:
    differences = _differences(change)
    return {
        "key": change.key,
        "kind": change.kind,
        "index": change.index,
        "time": time_text(change.time_ns),
        "differences": [_difference_json(*each) for each in differences[:_FIELDS_MAX]],
        "omitted_differences": max(0, len(differences) - _FIELDS_MAX),
        "is_expiry_changed": change.before_expires_ns != change.after_expires_ns,
    }


def _differences(change: RowChange) -> list[tuple[str | None, str | None, str | None]]:
    """Return (field, text before, text after). The field None is the whole value; the text None is absent."""
    rows = change.before, change.after
    maps = [row.value for row in rows if row is not None and _has_named_fields(row.value)]
    if len(maps) < len(rows):
        before, after = (None if row is None else _json_text(row.value) for row in rows)
        return [] if before == after else [(None, before, after)]
    old, new = maps
    return [(name, _field_text(old, name), _field_text(new, name)) for name in changed_fields(old, new)]


def _has_named_fields(value: object) -> bool:
    return isinstance(value, dict) and all(isinstance(name, str) for name in value)


def _field_text(value: Mapping[str, Any], name: str) -> str | None:
    return _json_text(value[name]) if name in value else None


def _difference_json(field: str | None, before: str | None, after: str | None) -> dict[str, Any]:
    """Long values are shown from where they start to differ."""
    start = 0
    if before is not None and after is not None and max(len(before), len(after)) > _VALUE_CHARS:
        start = max(0, _shared_length(before, after) - _CONTEXT_CHARS)
    return {
        "field": field,
        "before": None if before is None else _shortened(before, start),
        "after": None if after is None else _shortened(after, start),
    }


def _shared_length(one: str, other: str) -> int:
    differing = (number for number, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))


def _json_text(value: object) -> str:
    return json.dumps(values.plain(value), ensure_ascii=False)


def _shortened(text: str, start: int = 0) -> str:
    end = start + _VALUE_CHARS
    return f"{'…' if start else ''}{text[start:end]}{'…' if end < len(text) else ''}"
