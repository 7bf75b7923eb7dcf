"""What has changed lately, for programs that watch a table.

A replica keeps the newest frames that it has applied, as they came, within a bound. Only when somebody
watches does it take them apart, once for all watchers. A watcher asks again and again for what followed the
last index that it has seen. So nothing is kept for it here, and one that is slow harms nobody: it hears
Compacted when the frames that it needs are gone.

After a start the frames behind the newest snapshot are applied again, so they are here too.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from neumann.errors import Compacted
from neumann.format.command import decode_body, split_row_key
from neumann.format.frame import Frame
from neumann.format.table import Version
from neumann.machine.apply import derive_rows

PAGE_CHANGES = 1000
_PAGE_BYTES = 1024 * 1024
_LOOK_MAX, _LOOK_FRAMES_MAX = 5000, 1000
"""How many entries and frames one `read` looks at, so that a watcher that is behind stops nobody else."""
_FRAME_BYTES = 500
"""What a frame takes in memory besides its data."""
_TRIM_BYTES = 128 * 1024
_REMEMBERED_MAX = 50_000
_TURN_S, _TURN_S_MAX, _TURNS_AT_ONCE = 0.005, 0.5, 128
"""Watchers that ask often get their answers so far apart, and each one at most so late. So many watchers of a
busy table get more at once, and cost little. After a quiet time so many are answered without a wait."""
_GROUP_S = 0.1
"""Watchers that wait longer take their turns together, so far apart. They then share one page."""


class Change(NamedTuple):
    """One put, or one delete if `value` is None. `revision` is the index of its entry."""

    key: str
    value: bytes | None
    revision: int
    time_ns: int


class Page(NamedTuple):
    """Changes in their order, and the index up to which these are all. Many watchers may get the same one."""

    changes: Sequence[Change]
    through: int


@dataclass(slots=True, eq=False)
class _Waiting:
    """A watcher to whom there was nothing to say. When there is, `before` is an index up to which there is
    still nothing, and it is woken."""

    table: str
    prefix: str
    woken: asyncio.Future[None]
    before: int | None = None

    def wake(self) -> None:
        """Let the watcher go on."""
        if not self.woken.done():
            self.woken.set_result(None)


class RecentChanges:
    """`begin` is the last index that was applied before this replica started. `applied` is the end of the
    newest frame here."""

    def __init__(self, begin: int, bytes_max: int) -> None:
        self.applied = begin
        self._begin = begin
        self._bytes_max = bytes_max
        self._bytes = 0
        self._frames: list[tuple[Frame, Sequence[int]]] = []
        self._last_indexes: list[int] = []
        self._taken_apart: dict[int, dict[str, list[Change]]] = {}
        self._remembered = 0
        self._waiting: dict[_Waiting, None] = {}
        self._looked_through = begin
        self._looks_soon = False
        self._last_turn_s = -math.inf
        self._last_read: tuple[object, Page] = None, Page((), begin)

    def add(self, frame: Frame, skipped: Sequence[int]) -> None:
        """A data frame was applied; `skipped` entries had no effect."""
        self._frames.append((frame, skipped))
        self.applied = frame.header.last_index
        self._last_indexes.append(self.applied)
        self._bytes += len(frame.data) + _FRAME_BYTES
        if self._bytes > self._bytes_max:
            self._trim()
        if self._waiting and not self._looks_soon:
            self._looks_soon = True
            asyncio.get_running_loop().call_soon(self._look)

    def close(self) -> None:
        """Wake all watchers: this replica ends."""
        for each in self._waiting:
            each.wake()

    def read(self, table: str, prefix: str, after: int) -> Page:
        """The changes after that index. The page ends below `applied` if there is more to look at. Compacted
        if some of them are no longer kept."""
        if after < self._begin:
            raise Compacted(
                f"the changes from index {after + 1} to {self._begin} are no longer kept on this node",
                remedy="read the rows again, then watch from there; or watch with_rows=True",
                detail={"kept_after": self._begin},
            )
        if after >= self.applied:  # who has just got the last page must not displace it
            return Page([], after)
        asked = table, prefix, after, self.applied
        if asked != self._last_read[0]:
            self._last_read = asked, self._collect(table, prefix, after)
        return self._last_read[1]

    def _collect(self, table: str, prefix: str, after: int) -> Page:
        first = bisect_right(self._last_indexes, after)
        end = min(first + _LOOK_FRAMES_MAX, bisect_left(self._last_indexes, after + _LOOK_MAX) + 1)
        last_indexes, known = self._last_indexes[first:end], self._taken_apart.get
        found = [  # HOT: this runs for each frame and each page
            change
            for position, index in enumerate(last_indexes, first)
            for change in (known(index) or self._changes_of(position)).get(table, ())
        ]
        if found and (prefix or found[0].revision <= after):
            found = [one for one in found if one.revision > after and one.key.startswith(prefix)]
        return _page(found, last_indexes[-1])

    async def turn(self) -> None:
        """Wait until the next watcher may have its answer."""
        now_s = asyncio.get_running_loop().time()
        earliest_s = now_s - _TURN_S * _TURNS_AT_ONCE
        self._last_turn_s = min(max(earliest_s, self._last_turn_s + _TURN_S), now_s + _TURN_S_MAX)
        wait_s = self._last_turn_s - now_s
        if wait_s > _GROUP_S:
            wait_s -= self._last_turn_s % _GROUP_S
        if wait_s > 0:
            await asyncio.sleep(wait_s)

    async def wait(self, table: str, prefix: str, after: int, wait_s: float) -> int:
        """Wait until such a row may have changed, for so long. The caller has read up to `after`; returns the
        index up to which there is nothing more for it."""
        if not self._waiting:
            self._looked_through = self.applied
        waiting = _Waiting(table, prefix, asyncio.get_running_loop().create_future())
        self._waiting[waiting] = None
        try:
            await asyncio.wait((waiting.woken,), timeout=wait_s)
            return max(after, self._looked_through if waiting.before is None else waiting.before)
        finally:
            self._waiting.pop(waiting, None)

    def _look(self) -> None:
        """Wake those for whom there is something in the frames that came since the last look."""
        self._looks_soon = False
        by_table: dict[str, list[_Waiting]] = {}
        for each in self._waiting:
            by_table.setdefault(each.table, []).append(each)
        first = bisect_right(self._last_indexes, self._looked_through)
        for position in range(first, len(self._frames) if by_table else 0):
            before = self._frames[position][0].header.first_index - 1
            changes = self._changes_of(position)
            for each in [one for table in changes for one in by_table.get(table, ())]:
                if each.before is None and any(c.key.startswith(each.prefix) for c in changes[each.table]):
                    each.before = before
                    del self._waiting[each]
                    each.wake()
        self._looked_through = self.applied

    def _changes_of(self, position: int) -> dict[str, list[Change]]:
        """The changes in one frame, by table. The newest answers are remembered: all watchers want them."""
        frame, skipped = self._frames[position]
        found = self._taken_apart.get(frame.header.last_index)
        if found is None:
            written = _Written()
            derive_rows(frame.header, decode_body(frame.body), frozenset(skipped), written)
            found = {}
            for (row, _), version in written.all.items():
                table, key = split_row_key(row)
                found.setdefault(table, []).append(Change(key, *version))
            self._taken_apart[frame.header.last_index] = found
            self._remembered += len(written.all)
            while self._remembered > _REMEMBERED_MAX and len(self._taken_apart) > 1:
                self._forget(next(iter(self._taken_apart)))
        return found

    def _forget(self, last_index: int) -> None:
        self._remembered -= sum(map(len, self._taken_apart.pop(last_index, {}).values()))

    def _trim(self) -> None:
        """Forget the oldest frames, many at a time, after those who wait have been told of them."""
        self._look()
        count, kept_bytes = 0, self._bytes_max - min(_TRIM_BYTES, self._bytes_max // 8)
        while count < len(self._frames) - 1 and self._bytes > kept_bytes:
            frame, _ = self._frames[count]
            self._bytes -= len(frame.data) + _FRAME_BYTES
            self._forget(frame.header.last_index)
            count += 1
        if count:
            self._begin = self._last_indexes[count - 1]
            del self._frames[:count], self._last_indexes[:count]


def _page(found: list[Change], through: int) -> Page:
    """As many of these changes as fit in a page, only whole entries."""
    values = filter(None, map(attrgetter("value"), found))
    if len(found) <= PAGE_CHANGES and sum(map(len, values)) < _PAGE_BYTES:
        return Page(found, through)
    size = 0
    for position, change in enumerate(found):
        is_full = position >= PAGE_CHANGES or size >= _PAGE_BYTES
        if is_full and change.revision > (last := found[position - 1].revision):
            return Page(found[:position], last)
        size += len(change.value or b"")
    return Page(found, through)


class _Written(dict[str, Version]):
    """Takes the place of a memtable, and remembers every write in its order. If one batch writes a row twice,
    only the later write counts."""

    def __init__(self) -> None:
        super().__init__()
        self.all: dict[tuple[str, int], Version] = {}

    def __setitem__(self, row: str, version: Version) -> None:
        self.all[row, version[1]] = version

    def update(self, rows: Iterable[tuple[str, Version]]) -> None:  # type: ignore[override]
        self.all.update(((row, version[1]), version) for row, version in rows)
