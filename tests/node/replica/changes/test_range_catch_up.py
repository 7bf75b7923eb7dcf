"""A range check in steps, beside a writer that applies more in each turn than the budget allows."""

import asyncio

import pytest

from neumann.format import command, frame
from neumann.node.replica.changes.ranges import Budget, Ranges
from neumann.node.replica.changes.recent_changes import RecentChanges


@pytest.mark.parametrize("conflict_at", [None, *range(1, 11)])
async def test_a_check_overtakes_a_busy_writer_and_skips_no_entry(conflict_at):
    changes = RecentChanges(0, 100_000_000)

    def apply(count):
        for _ in range(count):
            index = changes.applied + 1
            table = "read" if index == conflict_at else "other"
            put = command.put(table, "key", command.pack_value(bytes(70_000)), None)
            changes.add(frame.encode(frame.Kind.DATA, index, 1, 1, 0, [command.encode(put)]), ())

    apply(4)
    ranges = Ranges(0, [("read", "", "")])
    check = asyncio.create_task(ranges.catch_up(changes, Budget()))
    while not check.done():
        assert changes.applied < 100
        apply(2)
        await asyncio.sleep(0)
    assert check.result() == (conflict_at is None)
    assert ranges.since == (conflict_at - 1 if conflict_at else changes.applied)
