"""Finds out whether clients wrote in a range of a timeline's archived log.

Callers use this to tell, for example, whether a restore would discard data, or whether two timelines
conflict. Missing or corrupt log can make the result UNKNOWN, and each caller decides how to treat that.
"""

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


class EntrySpan(NamedTuple):
    """A range of one timeline's entries, by index and time. Lower bounds are exclusive, upper inclusive."""

    timeline: Timeline
    after_index: int = 0
    until_index: int = NO_END
    after_ns: int = 0
    until_ns: int = FOREVER_NS


def writes_in(catalog: Catalog, span: EntrySpan, *, counts_expiry: bool = False) -> Writes:
    """Return whether clients wrote in this range. Markers are not writes.

    With `counts_expiry`, the deletion of an expired row is a write too, so the frame headers are enough to
    decide. Without it, such a deletion counts only if it cannot be read, and so may be a client's write.
    """
    if span.until_index <= span.after_index:
        return Writes.NONE
    if _has_data_frames(catalog, span) and (counts_expiry or _may_have_client_entries(catalog, span)):
        return Writes.SOME

    # No write was found, but one could be in log that cannot be read.
    if span.after_ns or span.until_ns < FOREVER_NS:
        # An unusable file has no time, so it lies outside every range of times.
        return Writes.NONE
    if span.until_index < NO_END:
        # The range is known to exist, so the archive must have all of it.
        return Writes.NONE if _is_complete(catalog, span) else Writes.UNKNOWN

    # An open-ended range is whatever the archive still has.
    return Writes.UNKNOWN if _has_unusable_file(catalog, span) else Writes.NONE


def last_index(catalog: Catalog, timeline: Timeline) -> int:
    """Return the index at which the usable log of this timeline ends, or 0."""
    segment = catalog.last_to_begin(timeline)
    return catalog.scan(segment, bodies=False).last.index if segment is not None else 0


def last_time_ns(catalog: Catalog, timeline: Timeline) -> int:
    """Return the time of the timeline's newest archived frame, or 0."""
    for segment in catalog.newest_first(timeline):
        if last_ns := catalog.scan(segment, bodies=False).last_time_ns:
            return last_ns
    return 0


def _newest_first(catalog: Catalog, span: EntrySpan) -> Iterator[SegmentFile]:
    """Iterate backwards over the usable segments that begin before the end of the range."""
    last = span.until_index
    if span.until_ns < FOREVER_NS:
        last = min(last, catalog.index_after(span.timeline, span.until_ns) - 1)
    return catalog.newest_first(span.timeline, last)


def _has_data_frames(catalog: Catalog, span: EntrySpan) -> bool:
    """Return whether the range has a data frame, from a client or from expiry, judging by frame headers."""
    for segment in _newest_first(catalog, span):
        scan = catalog.scan(segment, bodies=False)
        ends_before_span = scan.last.index <= span.after_index or scan.last_time_ns <= span.after_ns
        if scan.last_time_ns and ends_before_span:  # a segment without frames has no time
            return False
        if not scan.entries:
            continue

        within_indexes = span.after_index < segment.first_index and scan.last.index <= span.until_index
        within_times = span.after_ns < scan.first_time_ns <= scan.last_time_ns <= span.until_ns
        if within_indexes and within_times:
            return True  # without a read, which a segment in cold storage would refuse

        if any(
            header.kind is Kind.DATA
            and header.last_index > span.after_index
            and header.first_index <= span.until_index
            and span.after_ns < header.time_ns <= span.until_ns
            for header in catalog.reader.headers(segment)
        ):
            return True
    return False


def _may_have_client_entries(catalog: Catalog, span: EntrySpan) -> bool:
    """Return whether the range has a client's entry, or one that cannot be read. Ignores `after_ns`."""
    try:
        for segment in _newest_first(catalog, span):
            scan = catalog.scan(segment, bodies=False)
            if scan.last.index <= span.after_index:
                break
            if not scan.entries:
                continue

            if catalog.reader.is_corrupt(segment, catalog.scan(segment, bodies=True)):
                return True
            if any(
                header.last_index > span.after_index
                and header.first_index <= span.until_index
                and header.time_ns <= span.until_ns
                for header in client_writes(catalog, segment)
            ):
                return True
    except ColdObject, Corrupt:  # entries that cannot be read may be a client's
        return True
    return False


def _is_complete(catalog: Catalog, span: EntrySpan) -> bool:
    """Return whether usable segments cover all indexes of the range, without a gap."""
    needed_index = span.until_index
    for segment in _newest_first(catalog, span):
        if catalog.scan(segment, bodies=False).last.index < needed_index:
            return False
        needed_index = segment.first_index - 1
        if needed_index <= span.after_index:
            return True
    return False


def _has_unusable_file(catalog: Catalog, span: EntrySpan) -> bool:
    """Return whether a file that begins after `after_index` fails to load, or is corrupt."""
    starts = catalog.first_indexes(span.timeline)
    for first_index in starts[bisect_right(starts, span.after_index) :]:
        segment = catalog.last_to_begin(span.timeline, first_index)
        if segment is None or segment.first_index != first_index:
            # The catalog has skipped the file that begins here.
            return True
        if catalog.reader.is_corrupt(segment, catalog.scan(segment, bodies=False)):
            return True
    return False
