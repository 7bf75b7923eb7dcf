"""The conflict check of a transaction catches up with a writer that outpaces the check's budget.

`Ranges` holds what a transaction has read. Its `catch_up` compares that with the applied frames in
`RecentChanges`, a few in each turn of the event loop. It returns whether there was no conflict, and leaves in
`since` the last index that it has found free of conflicts.
"""

import asyncio

import pytest

from neumann.format import command, frame
from neumann.node.replica.changes.ranges import Budget, Ranges
from neumann.node.replica.changes.recent_changes import RecentChanges


@pytest.mark.parametrize("conflict_at", [None, *range(1, 11)])
async def test_a_check_overtakes_a_busy_writer_and_skips_no_entry(conflict_at):
    changes = RecentChanges(0, 100_000_000)

    def apply(count):
        """Apply `count` large frames. Only the one at the index `conflict_at` writes to the table "read"."""
        for _ in range(count):
            index = changes.applied + 1
            table = "read" if index == conflict_at else "other"
            put = command.put(table, "key", command.pack_value(bytes(70_000)), None)
            changes.add(frame.encode(frame.Kind.DATA, index, 1, 1, 0, [command.encode(put)]), ())

    apply(4)
    ranges = Ranges(0, [("read", "", "")])  # The transaction has read that whole table at index 0.
    check = asyncio.create_task(ranges.catch_up(changes, Budget()))
    while not check.done():
        assert changes.applied < 100, "the check never catches up"
        apply(2)
        await asyncio.sleep(0)

    if conflict_at is None:
        assert check.result() is True
        assert ranges.since == changes.applied
    else:
        assert check.result() is False
        assert ranges.since == conflict_at - 1
