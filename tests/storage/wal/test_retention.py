"""How much of the log may be dropped: never what the archive or a snapshot lacks (R7)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neumann.storage.wal.retention import RECENT_BYTES, entries_within, retain
from neumann.storage.wal.segment import SegmentInfo


def segment(first: int, last: int, sealed: bool = True) -> SegmentInfo:
    return SegmentInfo(f"{first}.wal", f"/wal/{first}.wal", first, last, 0, 0, 100, sealed)


SEGMENTS = [segment(11, 20), segment(21, 30), segment(31, 40), segment(41, 45, sealed=False)]


@pytest.mark.parametrize(
    ("snapshot", "archived", "keep", "pinned", "dropped"),
    [
        (45, None, 0, None, 40),
        (45, 45, 0, None, 40),
        (40, None, 0, None, 40),
        (39, None, 0, None, 30),
        (45, 29, 0, None, 20),
        (45, 0, 0, None, 10),
        (0, None, 0, None, 10),
        (45, None, 5, None, 40),
        (45, None, 6, None, 30),
        (45, None, 1000, None, 10),
        (45, None, 0, 25, 20),
        (45, None, 0, 0, 10),
        (45, 30, 20, 35, 20),
    ],
)
def test_retain(snapshot: int, archived: int | None, keep: int, pinned: int | None, dropped: int) -> None:
    assert retain(SEGMENTS, snapshot, archived, keep, pinned) == dropped


def test_a_segment_that_is_not_sealed_yet_stays() -> None:
    segments = [segment(1, 10), segment(11, 20, sealed=False), segment(21, 30)]
    assert retain(segments, 30, None, 0) == 10
    assert retain(segments[1:2], 30, None, 0) == 10


MIB = 1024 * 1024
INDEXES = st.integers(0, 130)


@pytest.mark.integration
@given(
    sizes=st.lists(st.tuples(st.integers(1, 10), st.integers(1, 70 * MIB)), min_size=1, max_size=12),
    snapshot=INDEXES,
    archived=st.none() | INDEXES,
    entries=INDEXES,
    bytes_max=st.integers(0, 300 * MIB),
)
def test_the_byte_limit_drops_all_that_it_may_and_nothing_that_is_needed(
    sizes, snapshot, archived, entries, bytes_max
):
    segments, last = [], 0
    for number, (count, size) in enumerate(sizes, 1):
        segments.append(segment(last + 1, last + count, sealed=number < len(sizes))._replace(bytes=size))
        last += count
    kept = list(segments)  # the model drops one segment at a time
    while len(kept) > 1 and kept[0].last_index <= min(snapshot, last if archived is None else archived):
        after = sum(one.bytes for one in kept[1:])
        is_too_large = kept[0].bytes + after > bytes_max and after >= RECENT_BYTES
        if not is_too_large and last - kept[0].last_index < entries:
            break
        del kept[0]
    keep = min(entries, entries_within(segments, bytes_max))
    assert retain(segments, snapshot, archived, keep) == kept[0].first_index - 1
