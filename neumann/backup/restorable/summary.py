"""Converts a `Survey`, which describes what an archive can restore, to JSON.

Commands and the HTTP API have released these field names and values, so they must not change.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypedDict

from neumann.backup.archive.catalog import restore_points
from neumann.backup.archive.log_check import LogRange
from neumann.backup.archive.timelines import left_out_since
from neumann.backup.archive.writes import EntrySpan, Writes, writes_in
from neumann.backup.restorable.clock_errors import ClockError, clock_errors
from neumann.backup.restorable.path import Window
from neumann.backup.restorable.survey import Survey
from neumann.errors import NeumannError
from neumann.format.history import History
from neumann.format.times import time_text

if TYPE_CHECKING:
    from neumann.format.status_replies import WindowJson


class RangeJson(TypedDict):
    """A range of entries on one timeline."""

    timeline: str
    first_index: int
    last_index: int


class LogRangeJson(RangeJson):
    """A range of archived log, with the number and size of its files."""

    first_time: str
    last_time: str
    files: int
    bytes: int


class ClockErrorJson(RangeJson):
    """A range with unreliable timestamps. `last_time` is None if they are wrong up to the end of the log."""

    first_time: str
    last_time: str | None
    error_seconds: float


class TimelineJson(TypedDict):
    """One timeline: where it came from, and how far it goes.

    Attributes:
        made: When it was created.
        restored_to: The log time at which it forked from its parent, if it has one.
        writes: The number of client entries in its archived log.
        state: See `timeline_state`.
        left_out_since: The time from which `latest` lacks its writes, if it is known to lack any.
    """

    timeline: str
    made: str
    restored_to: str | None
    last_time: str | None
    writes: int
    state: str
    left_out_since: str | None
    parent: str | None


class RestorePointJson(TypedDict):
    name: str
    index: int
    time: str
    timeline: str


class TailJson(TypedDict):
    """A partial log file."""

    path: str
    first_index: int
    last_index: int


class SurveyJson(TypedDict):
    """The document of `wal-list`. `lines` are the timelines, and `wrong` has the problems."""

    clusters: list[str]
    lines: list[TimelineJson]
    windows: list[WindowJson]
    log: list[LogRangeJson]
    restore_points: list[RestorePointJson]
    clock_errors: list[ClockErrorJson]
    tails: list[TailJson]
    wrong: list[str]
    notes: list[str]
    unknown_files: list[str]


def window_json(window: Window) -> WindowJson:
    return {
        "timeline": window.timeline,
        "first_index": window.first_index,
        "last_index": window.last_index,
        "first_time": time_text(window.first_time_ns) if window.first_time_ns else None,
        "last_time": time_text(window.last_time_ns) if window.last_time_ns else None,
    }


def survey_json(survey: Survey, problems: Sequence[NeumannError]) -> SurveyJson:
    """Return the survey and its problems, as `wal-list` prints them."""
    catalog = survey.catalog
    points = restore_points(catalog, catalog.files)
    return {
        "clusters": sorted(cluster_id.hex() for cluster_id in catalog.cluster_ids()),
        "lines": [_timeline_json(survey, number) for number in range(len(survey.lineages))],
        "windows": [
            window_json(window) | {"timeline": timeline}
            for timeline, windows in survey.recoverable.items()
            for window in windows
        ],
        "log": [_log_range_json(log_range) for log_range in survey.check.ranges],
        "restore_points": [
            {"name": name, "index": index, "time": time_text(time_ns), "timeline": str(segment.timeline)}
            for segment, name, index, time_ns in points
        ],
        "clock_errors": [
            _clock_error_json(history, error)
            for history in catalog.histories.values()
            for error in clock_errors(catalog, history)
        ],
        "tails": [
            {
                "path": segment.path,
                "first_index": segment.first_index,
                "last_index": catalog.scan(segment, bodies=False).last.index,
            }
            for segment in catalog.files
            if catalog.reader.is_partial(segment)
        ],
        "wrong": [str(error) for error in problems],
        "notes": survey.notes,
        "unknown_files": catalog.unknown,
    }


def _log_range_json(log_range: LogRange) -> LogRangeJson:
    return {
        "timeline": str(log_range.timeline),
        "first_index": log_range.first_index,
        "last_index": log_range.last_index,
        "first_time": time_text(log_range.first_time_ns),
        "last_time": time_text(log_range.last_time_ns),
        "files": log_range.files,
        "bytes": log_range.bytes,
    }


def _clock_error_json(history: History, error: ClockError) -> ClockErrorJson:
    first, last = error.marks[0], error.marks[-1]
    return {
        "timeline": str(history.timeline),
        "first_index": first.index,
        "last_index": last.index,
        "first_time": time_text(first.time_ns),
        "last_time": None if last.is_skewed else time_text(last.time_ns),
        "error_seconds": round(error.error_s, 3),
    }


def _timeline_json(survey: Survey, number: int) -> TimelineJson:
    """Describe the timeline of `survey.lineages[number]`."""
    lineage = survey.lineages[number]
    record = lineage.history.records[-1]
    log_ranges = [log_range for log_range in survey.check.ranges if log_range.timeline == lineage.timeline]
    since_ns = left_out_since(survey.catalog, survey.latest, lineage) if survey.latest else None
    return {
        "timeline": str(lineage.timeline),
        "made": time_text(record.time_ns),
        "restored_to": time_text(record.fork_time_ns) if record.parent else None,
        "last_time": time_text(max(log_range.last_time_ns for log_range in log_ranges))
        if log_ranges
        else None,
        "writes": sum(log_range.entries for log_range in log_ranges),
        "state": timeline_state(survey, number),
        "left_out_since": time_text(since_ns) if since_ns is not None else None,
        "parent": str(record.parent) if record.parent else None,
    }


def timeline_state(survey: Survey, number: int) -> str:
    """Return the state of the timeline of `survey.lineages[number]`.

    It is the first of these that applies:
        "ended": The timeline is fenced.
        "retired": It is retired.
        "lives": It is the timeline that `latest` resolves to.
        "left": It has no known write since the creation of a later timeline that is not retired.
        "may live": Its cluster may still be running.
    """
    lineage = survey.lineages[number]
    if lineage.ended_ns is not None:
        return "ended"
    if lineage.timeline in survey.catalog.retired:
        return "retired"
    if lineage.history == survey.latest:
        return "lives"

    is_left = any(
        writes_in(survey.catalog, EntrySpan(lineage.timeline, after_ns=later.made_ns), counts_expiry=True)
        is not Writes.SOME
        for later in survey.lineages[number + 1 :]
        if later.timeline not in survey.catalog.retired
    )
    return "left" if is_left else "may live"
