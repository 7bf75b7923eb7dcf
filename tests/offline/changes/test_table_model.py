"""The history of a table, its filters and what a revert leaves behind agree with a model.

`World` (model.py) writes a random history with restores to the tables t and t2, and keeps the expected
`states`. `world.side(state, row)` is the `Row` and the expiry time that a change reports for that state.
"""

from collections import Counter
from typing import NamedTuple

import pytest

from neumann.backup.replay import replay
from neumann.client.undo.source import TransientRows
from neumann.offline.changes import adjacent
from neumann.offline.changes.lines import change_line, read_changes
from tests.offline.changes.model import USER_ROWS, VALUES, World
from tests.support.histories import T0

pytestmark = pytest.mark.integration

ZEROS = ("0", "0.0", "'0.00'")
# Each `where` with its model, which gets the names of the changed fields and the new value.
FILTERS = [
    ({"total": 0}, lambda fields, new: "total" in fields and repr(new.get("total")) in ZEROS),
    ({"total": False}, lambda fields, new: "total" in fields and new.get("total") is False),
    ({"total": "0.00"}, lambda fields, new: "total" in fields and new.get("total") == "0.00"),
    (
        {"total": 7, "state": "paid"},
        lambda fields, new: fields == {"total", "state"} and new == {"total": 7, "state": "paid"},
    ),
]


class Change(NamedTuple):
    """A change, in the form in which the tests compare it. Each side is (Row or None, expiry time)."""

    log_index: int
    key: str
    kind: str
    before: tuple
    after: tuple


@pytest.fixture(scope="module", params=range(8))
def world(request, tmp_path_factory):
    """A random history with up to two restores. The parameter is its seed."""
    world = World(tmp_path_factory.mktemp("world"), request.param, T0, VALUES)
    world.work(30)
    for _ in range(request.param % 3):
        world.restore(world.rng.choice(world.states))
        world.work(12)
    return world


def windows(world, count):
    """Yield pairs (earlier state, later state): the whole history, and then `count` random ones."""
    world.rng.seed(len(world.states))
    yield world.states[0], world.states[-1]
    for _ in range(count):
        yield sorted(world.rng.sample(world.states, 2), key=lambda state: state.index)


def steps(since, until):
    """Return (previous state, state) for each state after `since` on the way to `until`."""
    later = [state for index, state in until.lineage().items() if index > since.index]
    return zip([since, *later], later, strict=False)


def kind_of(world, state, before_row, after_row):
    """Return the kind of a change that led to this state."""
    if state.index not in world.times:
        return "restored"
    if state.index in world.expiries:
        return "expired"
    if before_row is None:
        return "inserted"
    return "deleted" if after_row is None else "updated"


def modelled(world, table, since, until):
    """Yield the changes of a table that the model expects between two states."""
    for previous, state in steps(since, until):
        for row in USER_ROWS:
            row_table, key = row
            if row_table == table and world.has_changed(row, previous, state):
                before = world.side(previous, row)
                after = world.side(state, row)
                yield Change(state.index, key, kind_of(world, state, before[0], after[0]), before, after)


def observed(changes):
    """Return real changes in the form of the modelled ones."""
    return [
        Change(
            change.index,
            change.key,
            change.kind,
            (change.before, change.before_expires_ns),
            (change.after, change.after_expires_ns),
        )
        for change in changes
    ]


def fields_of(side):
    """Return the fields of the row on one side of an update. A value that is not a map has none."""
    row, _ = side
    return row.value if isinstance(row.value, dict) else {}


def changed_fields(update):
    """Return the names of the fields that an update changed. `repr` tells 0 from 0.0 and from False."""
    old = fields_of(update.before)
    new = fields_of(update.after)
    return {name for name in old | new if repr(old.get(name)) != repr(new.get(name))}


@pytest.mark.parametrize("group_rows", [1, 2, 500])
def test_the_history_of_a_table(world, monkeypatch, group_rows):
    monkeypatch.setattr(adjacent, "GROUP_ROWS", group_rows)  # An entry with so many rows is read with a scan.
    monkeypatch.setattr(replay, "FLUSH_ROWS", 12)  # The replay then flushes within a window.
    monkeypatch.setattr(replay.helpers, "useful_count", lambda _: 0)  # Replay without helper processes.

    for since, until in windows(world, 5):
        changes = world.repo.history("t", since=since.bound, until=until.bound)
        assert observed(changes) == list(modelled(world, "t", since, until))


def test_the_lines_of_a_history_keep_its_kinds(world):
    since, until = world.states[0], world.states[-1]
    changes = world.repo.history("t", since=since.bound, until=until.bound)
    lines = [change_line(change).encode() for change in changes]

    assert observed(read_changes(lines, "history")) == list(modelled(world, "t", since, until))


def test_only(world):
    for since, until in windows(world, 1):
        expected = list(modelled(world, "t2", since, until))
        for kind in ("inserted", "updated", "deleted", "expired", "restored"):
            changes = world.repo.history("t2", since=since.bound, until=until.bound, only=kind)
            assert observed(changes) == [change for change in expected if change.kind == kind]


@pytest.mark.parametrize(("where", "holds"), FILTERS, ids=["zero", "false", "text", "two fields"])
def test_where(world, where, holds):
    since, until = world.states[0], world.states[-1]
    updates = [change for change in modelled(world, "t", since, until) if change.kind == "updated"]
    expected = [update for update in updates if holds(changed_fields(update), fields_of(update.after))]

    changes = world.repo.history("t", since=since.bound, until=until.bound, where=where)

    assert observed(changes) == expected


def test_a_diff_reports_the_rows_that_were_created_and_deleted_inside_it(world):
    for since, until in windows(world, 5):
        if since.index not in until.lineage():
            continue

        # Such a row is absent at `since`, and its last change is a delete.
        last_changes = {change.key: change for change in modelled(world, "t", since, until)}
        deletes = {
            key: change.log_index
            for key, change in sorted(last_changes.items())
            if change.kind == "deleted" and ("t", key) not in since.rows
        }
        expected = {}
        if deletes:
            indexes = deletes.values()
            expected["t"] = TransientRows(
                rows=len(deletes), keys=tuple(deletes), since=min(indexes) - 1, until=max(indexes)
            )

        assert world.repo.diff(since.bound, until.bound, ["t"]).transient == expected


def expected_splits(since, until, undone, kept):
    """Return the entries that write an `undone` row and also one that stays, and those rows by table.

    The rows that stay are those of t2, and the `kept` ones of t.
    """
    indexes = []
    tables = Counter()
    for _, state in steps(since, until):
        staying = [table for table, key in state.written if table == "t2" or (table, key) in kept]
        if state.written & undone and staying:
            indexes.append(state.index)
            tables.update(staying)
    return tuple(indexes), tables


def test_a_diff_reports_the_transactions_that_its_revert_splits(world):
    for since, until in windows(world, 4):
        if since.index not in until.lineage():
            continue
        result = world.repo.diff(since.bound, until.bound, ["t"])
        changes = list(result)

        # Revert the table t with every second change as a conflict, and with none.
        for conflicts in (changes[::2], []):
            kept = {("t", change.key) for change in conflicts}
            undone = {("t", change.key) for change in changes} - kept
            indexes, tables = expected_splits(since, until, undone, kept)

            splits = result.split_transactions(conflicts)

            assert splits.entries == len(indexes)
            assert splits.tables == tables
            assert splits.indexes == indexes[:5]  # It lists only the first few.
