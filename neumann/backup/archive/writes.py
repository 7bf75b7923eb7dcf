"""Answers whether a range of a timeline's archived log has writes. Each caller decides what UNKNOWN means."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_keys import NO_END
from neumann.backup.archive.reader import SegmentFile
from neumann.backup.archive.search import client_writes
from neumann.errors import ColdObject, Corrupt
from neumann.format.frame import Kind
from neumann.format.ids import Timeline

FOREVER_NS = 1 << 64


class Writes(Enum):
    """What the archive shows of a range."""

    NONE = auto()
    SOME = auto()
    UNKNOWN = auto()
    """It shows no write, but log that could have one is missing or unusable."""


class Span(NamedTuple):
    """A range of one timeline's entries. The lower bounds are exclusive."""

    timeline: Timeline
    after_index: int = 0
    until_index: int = NO_END
    after_ns: int = 0
    until_ns: int = FOREVER_NS


def writes_in(catalog: Catalog, span: Span, *, counts_expiry: bool = False) -> Writes:
    """Whether clients wrote in this range. Markers are not writes.

    The deletion of an expired row is a write with `counts_expiry`, which needs only the frame headers. It
    also counts if the entries that would tell it from a client's write cannot be read.

    A range with `until_index` is known to exist, so any part of it that the archive lacks is UNKNOWN. Without
    one, the range is whatever the archive still has, and only an unusable file is UNKNOWN. Such a file has no
    time, so it lies outside every range of times.
    """
    if span.until_index <= span.after_index:
        return Writes.NONE
    if _has_changed_rows(catalog, span) and (counts_expiry or _has_client_entries(catalog, span)):
        return Writes.SOME
    if span.after_ns or span.until_ns < FOREVER_NS:
        return Writes.NONE
    if span.until_index < NO_END:
        return Writes.NONE if _is_complete(catalog, span) else Writes.UNKNOWN
    return Writes.UNKNOWN if _has_unusable_file(catalog, span) else Writes.NONE


def last_index(catalog: Catalog, timeline: Timeline) -> int:
    """Where the usable log of this timeline ends, or 0."""
    segment = catalog.last_to_begin(timeline)
    return catalog.scan(segment, bodies=False).last.index if segment is not None else 0


def last_time_ns(catalog: Catalog, timeline: Timeline) -> int:
    """The time of the newest frame that the archive has of this timeline, or 0."""
    for segment in catalog.newest_first(timeline):
        if last_ns := catalog.scan(segment, bodies=False).last_time_ns:
            return last_ns
    return 0


def _newest_first(catalog: Catalog, span: Span) -> Iterator[SegmentFile]:
    """The usable segments that begin before the end of the range."""
    last = span.until_index
    if span.until_ns < FOREVER_NS:
        last = min(last, catalog.index_after(span.timeline, span.until_ns) - 1)
    return catalog.newest_first(span.timeline, last)


def _has_changed_rows(catalog: Catalog, span: Span) -> bool:
    _, after_index, until_index, after_ns, until_ns = span
    for segment in _newest_first(catalog, span):
        scan = catalog.scan(segment, bodies=False)
        if scan.last_time_ns and (scan.last.index <= after_index or scan.last_time_ns <= after_ns):
            return False
        is_within = after_index < segment.first_index and scan.last.index <= until_index
        if scan.entries and is_within and after_ns < scan.first_time_ns <= scan.last_time_ns <= until_ns:
            return True  # without a read, which a segment in cold storage would refuse
        if scan.entries and any(
            header.kind is Kind.DATA
            and header.last_index > after_index
            and header.first_index <= until_index
            and after_ns < header.time_ns <= until_ns
            for header in catalog.reader.headers(segment)
        ):
            return True
    return False


def _has_client_entries(catalog: Catalog, span: Span) -> bool:
    _, after_index, until_index, _, until_ns = span
    try:
        for segment in _newest_first(catalog, span):
            scan = catalog.scan(segment, bodies=False)
            if scan.last.index <= after_index:
                break
            if not scan.entries:
                continue
            if catalog.reader.is_corrupt(segment, catalog.scan(segment, bodies=True)):
                return True
            if any(
                one.last_index > after_index and one.first_index <= until_index and one.time_ns <= until_ns
                for one in client_writes(catalog, segment)
            ):
                return True
    except (ColdObject, Corrupt):  # entries that cannot be read may be a client's
        return True
    return False


def _is_complete(catalog: Catalog, span: Span) -> bool:
    wanted = span.until_index
    for segment in _newest_first(catalog, span):
        if catalog.scan(segment, bodies=False).last.index < wanted:
            return False
        wanted = segment.first_index - 1
        if wanted <= span.after_index:
            return True
    return False


def _has_unusable_file(catalog: Catalog, span: Span) -> bool:
    starts = catalog.first_indexes(span.timeline)
    for first_index in starts[bisect_right(starts, span.after_index) :]:
        segment = catalog.last_to_begin(span.timeline, first_index)
        if segment is None or segment.first_index != first_index:
            return True
        if catalog.reader.is_corrupt(segment, catalog.scan(segment, bodies=False)):
            return True
    return False
