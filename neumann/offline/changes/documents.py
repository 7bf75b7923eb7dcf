"""Declares the JSON documents of GET /admin/changes: a list of writers, or a summary of changes.

helper_jobs.py builds them from the records of writer_list.py and summary.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict


class BoundJson(TypedDict):
    index: int
    time: str | None
    timeline: str


class LogWindowJson(TypedDict):
    """The part of the log that a document covers."""

    since: BoundJson
    until: BoundJson
    notes: Sequence[str]


class RunJson(TypedDict):
    """A run of one writer. The puts and deletes are counted by table."""

    writer: str | None
    since: int
    until: int
    first_time: str
    last_time: str
    attempted_puts: dict[str, int]
    attempted_deletes: dict[str, int]


class TableCountsJson(TypedDict):
    tables: list[str]
    puts: int
    deletes: int


class WriterJson(RunJson):
    title: str
    lines: list[TableCountsJson]


class WriterListJson(LogWindowJson):
    """The document for a request without a table and a writer."""

    writers: list[WriterJson]


class DifferenceJson(TypedDict):
    """One changed field, or the whole value if `field` is None. An absent side is None."""

    field: str | None
    before: str | None
    after: str | None


class SampleJson(TypedDict):
    table: str
    key: str
    kind: str
    index: int
    time: str
    differences: list[DifferenceJson]
    omitted_differences: int
    is_expiry_changed: bool


class GroupJson(TypedDict):
    table: str
    writer: str | None
    kind: str
    fields: Sequence[str]
    usual: dict[str, str]
    changes: int
    entries: int
    since: int
    until: int
    first_time: str
    last_time: str
    may_be_older: bool
    other_tables: Sequence[str]
    includes_others: bool
    is_period: bool
    revert_options: list[str]
    samples: list[SampleJson]


class OmittedJson(TypedDict):
    table: str
    kind: str
    fields: list[str]
    has_more_fields: bool
    groups: int
    changes: int


class BucketJson(TypedDict):
    start_time: str
    end_time: str
    counts: dict[str, int]
    since: int
    until: int


class SummaryJson(LogWindowJson):
    """The document for a request with a table or a writer."""

    table: str
    writer: str
    field: str
    changes: int
    revert_options: list[str]
    groups: list[GroupJson]
    omitted_groups: int
    omitted: list[OmittedJson]
    buckets: list[BucketJson]
    samples: list[SampleJson]
