"""Converts a `Survey`, which describes what an archive can restore, to JSON.

Commands and the HTTP API have released these field names and values, so they must not change.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypedDict

from neumann.backup.archive.catalog import restore_points
from neumann.backup.archive.timelines import left_out_since
from neumann.backup.archive.writes import Span, Writes, writes_in
from neumann.backup.restorable.clock_errors import clock_errors
from neumann.backup.restorable.path import Window
from neumann.backup.restorable.survey import Survey
from neumann.errors import NeumannError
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
        writes: The number of its archived log entries.
        state: See `timeline_state`.
        left_out_since: The time from which a restore of `latest` lacks its writes, if it lacks any.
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
        "log": [
            {
                "timeline": str(run.timeline),
                "first_index": run.first_index,
                "last_index": run.last_index,
                "first_time": time_text(run.first_time_ns),
                "last_time": time_text(run.last_time_ns),
                "files": run.files,
                "bytes": run.bytes,
            }
            for run in survey.check.ranges
        ],
        "restore_points": [
            {"name": name, "index": index, "time": time_text(time_ns), "timeline": str(head.timeline)}
            for head, name, index, time_ns in points
        ],
        "clock_errors": [
            {
                "timeline": str(history.timeline),
                "first_index": stretch.marks[0].index,
                "last_index": stretch.marks[-1].index,
                "first_time": time_text(stretch.marks[0].time_ns),
                "last_time": None if stretch.marks[-1].is_skewed else time_text(stretch.marks[-1].time_ns),
                "error_seconds": round(stretch.error_s, 3),
            }
            for history in catalog.histories.values()
            for stretch in clock_errors(catalog, history)
        ],
        "tails": [
            {
                "path": head.path,
                "first_index": head.first_index,
                "last_index": catalog.scan(head, bodies=False).last.index,
            }
            for head in catalog.files
            if catalog.reader.is_partial(head)
        ],
        "wrong": [str(error) for error in problems],
        "notes": survey.notes,
        "unknown_files": catalog.unknown,
    }


def _timeline_json(survey: Survey, number: int) -> TimelineJson:
    """Describe the timeline of `survey.lineages[number]`."""
    lineage = survey.lineages[number]
    made = lineage.history.records[-1]
    runs = [run for run in survey.check.ranges if run.timeline == lineage.timeline]
    since_ns = left_out_since(survey.catalog, survey.latest, lineage) if survey.latest else None
    return {
        "timeline": str(lineage.timeline),
        "made": time_text(made.time_ns),
        "restored_to": time_text(made.fork_time_ns) if made.parent else None,
        "last_time": time_text(max(run.last_time_ns for run in runs)) if runs else None,
        "writes": sum(run.entries for run in runs),
        "state": timeline_state(survey, number),
        "left_out_since": time_text(since_ns) if since_ns is not None else None,
        "parent": str(made.parent) if made.parent else None,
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
        writes_in(survey.catalog, Span(lineage.timeline, after_ns=later.made_ns), counts_expiry=True)
        is not Writes.SOME
        for later in survey.lineages[number + 1 :]
        if later.timeline not in survey.catalog.retired
    )
    return "left" if is_left else "may live"
