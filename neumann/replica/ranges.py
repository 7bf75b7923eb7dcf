"""The key ranges that a transaction has read, and whether anything was written to them since.

The leader decides that before it frames the commit, so the log holds an ordinary batch. A doubt counts as a
conflict: missing history, or a write in flight whose conditions may still fail.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

from neumann.errors import BadInput
from neumann.format.command import BATCH, CHECK, Command, row_key, table_end
from neumann.replica.changes import RecentChanges

_ENTRIES_PER_TURN = 5000


class Ranges:
    """`spans` are (table, start, stop); an empty `stop` is the end of the table. The caller read them at
    index `since` or later. `since` advances over history that does not touch them."""

    def __init__(self, since: int, spans: Sequence[Any]) -> None:
        self.since, self.spans = since, spans
        self._bounds: list[str] = []  # start, end, start, ... of disjoint ranges of row addresses
        for low, high in sorted(map(_addresses, spans)):
            if self._bounds and low <= self._bounds[-1]:
                self._bounds[-1] = max(self._bounds[-1], high)
            elif low < high:
                self._bounds += low, high
        self._tables = {span[0] for span in spans}

    def contains(self, table: str, key: str) -> bool:
        return table in self._tables and bisect_right(self._bounds, row_key(table, key)) % 2 == 1

    def are_written_by(self, commands: Iterable[Command]) -> bool:
        """Whether one of these valid commands may put or delete a row in the ranges."""
        return any(
            op[0] != CHECK and self.contains(op[1], op[2])
            for command in commands
            for op in (command[6] if command[0] == BATCH else (command,))
        )

    def advance(self, changes: RecentChanges, entries_max: float = math.inf) -> bool:
        """Check the applied entries after `since`. False at a conflict, or if some are no longer kept."""
        if not self._bounds:
            return True
        if self.since < changes.begin:
            return False
        end = self.since + entries_max
        for last_index, by_table in changes.frames_after(self.since):
            for table in self._tables & by_table.keys():
                if any(
                    one.revision > self.since and self.contains(table, one.key) for one in by_table[table]
                ):
                    return False
            self.since = last_index
            if last_index >= end:
                break
        return True

    async def catch_up(self, changes: RecentChanges) -> None:
        """Advance in steps, so that the deciding `advance` does not block the event loop for long."""
        while changes.applied - (before := self.since) > _ENTRIES_PER_TURN:
            if not self.advance(changes, _ENTRIES_PER_TURN) or self.since == before:
                return
            await asyncio.sleep(0)


class RangedCommand(bytes):
    """An encoded command that the proposer refuses if its ranges were written. As bytes, it takes the same
    queue and the same short path as any other."""

    ranges: Ranges


def _addresses(span: object) -> tuple[str, str]:
    match span:
        case (str() as table, str() as start, str() as stop):
            return row_key(table, start), row_key(table, stop) if stop else table_end(table)
    raise BadInput("a range is an array of three strings: table, start and stop")
