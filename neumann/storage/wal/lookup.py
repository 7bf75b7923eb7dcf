"""Finds frames by index in a log's segments: pure lookups in the columns in memory.

`segments` follow one another, oldest first; there is at least one. Another thread may call these functions,
because a change to the log makes a new list of segments, and only adds to the columns of the last one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from neumann.errors import Unavailable
from neumann.format.ids import LogPoint
from neumann.storage.wal.segment import Segment

Segments = Sequence[Segment]


class SegmentRun(NamedTuple):
    """Frames of one segment, from number `low` to `high` - 1."""

    segment: Segment
    low: int
    high: int

    @property
    def piece(self) -> tuple[str, int, int]:
        """(path, offset, length) of their bytes."""
        begin = self.segment.offset(self.low)
        return self.segment.path, begin, self.segment.offset(self.high) - begin


def number_of(segments: Segments, index: int) -> int:
    """The number of the segment that holds, or will hold, `index`; 0 for indexes below the first one."""
    if index >= segments[-1].first_index:
        return len(segments) - 1
    return max(0, bisect_right(segments, index, key=lambda segment: segment.first_index) - 1)


def end_at(segments: Segments, index: int) -> LogPoint | None:
    """The frame end (or base) at `index`; None if `index` is inside a frame or outside the log."""
    segment = segments[number_of(segments, index)]
    point = segment.point(segment.count_through(index))
    return point if point.index == index else None


def point_before(segments: Segments, index: int) -> LogPoint:
    """The end of the last frame before the one that holds `index`."""
    segment = segments[number_of(segments, index)]
    return segment.point(segment.count_before(index))


def sealed_end(segments: Segments, first_index: int) -> LogPoint | None:
    """The end of the segment that begins at `first_index`; None for the last one or an unknown one."""
    number = number_of(segments, first_index)
    if segments[number].first_index != first_index or number + 1 == len(segments):
        return None
    return segments[number + 1].previous


def next_segment_index(segments: Segments, index: int) -> int | None:
    """The first index of the first segment that begins after `index`; None if there is none."""
    number = bisect_right(segments, index, key=lambda segment: segment.first_index)
    return segments[number].first_index if number < len(segments) else None


def runs(segments: Segments, after_index: int, last_index: int) -> list[SegmentRun]:
    """The frames in (after_index, last_index], by segment; both are frame ends. Unavailable if the segments
    do not hold them, or no longer do."""
    assert after_index < last_index, "an empty range"
    runs = []
    reached = after_index
    for number in range(number_of(segments, after_index + 1), len(segments)):
        segment = segments[number]
        low, high = segment.count_through(after_index), segment.count_through(last_index)
        if segment.point(low).index != reached:
            break
        if low < high:
            runs.append(SegmentRun(segment, low, high))
            reached = segment.lasts[high - 1]
        if reached == last_index:
            return runs
    raise Unavailable(f"entries {after_index + 1}..{last_index} are not complete frames of the log")
