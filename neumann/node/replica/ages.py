"""How long ago this node applied an entry, on the clock that never jumps.

It keeps one time for all entries of 0.2 s, and merges neighbours when there are too many. So an age is never
too long, and too short by a small part of itself.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left

_SAMPLE_NS = 200_000_000
_SAMPLES_MAX = 20_000


class EntryAges:
    """The entries that were applied since the start of this replica."""

    def __init__(self) -> None:
        self._last_indexes = array("Q")
        self._times_ns = array("q")
        self._begun_ns = 0

    def note(self, last_index: int, now_ns: int) -> None:
        """The entries up to this one are applied now."""
        if self._times_ns and now_ns - self._begun_ns < _SAMPLE_NS:
            self._last_indexes[-1], self._times_ns[-1] = last_index, now_ns
            return
        if len(self._times_ns) >= _SAMPLES_MAX:
            self._last_indexes, self._times_ns = self._last_indexes[1::2], self._times_ns[1::2]
        self._last_indexes.append(last_index)
        self._times_ns.append(now_ns)
        self._begun_ns = now_ns

    def of(self, index: int, now_ns: int) -> int:
        """How long ago it was applied. For an entry from before the start, how long ago that was."""
        position = bisect_left(self._last_indexes, index)
        return now_ns - self._times_ns[position] if position < len(self._times_ns) else 0
