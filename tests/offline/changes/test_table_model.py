"""The history of a table, its filters and what a revert leaves behind agree with a model."""

from collections import Counter

import pytest

from neumann.backup.replay import replay
from neumann.offline.changes import adjacent
from neumann.offline.changes.lines import change_line, read_changes
from tests.offline.changes.model import ROWS, VALUES, World
from tests.support.histories import T0

pytestmark = pytest.mark.integration

USER_ROWS = sorted(row for row in ROWS if row[0] != "locks")
ZEROS = ("0", "0.0", "'0.00'")
FILTERS = [
    ({"total": 0}, lambda fields, new: "total" in fields and repr(new.get("total")) in ZEROS),
    ({"total": False}, lambda fields, new: "total" in fields and new.get("total") is False),
    ({"total": "0.00"}, lambda fields, new: "total" in fields and new.get("total") == "0.00"),
    (
        {"total": 7, "state": "paid"},
        lambda fields, new: fields == {"total", "state"} and new == {"total": 7, "state": "paid"},
    ),
]


@pytest.fixture(scope="module", params=range(8))
def world(request, tmp_path_factory):
    world = World(tmp_path_factory.mktemp("world"), request.param, T0, VALUES)
    world.work(30)
    for _ in range(request.param % 3):
        world.restore(world.rng.choice(world.states))
        world.work(12)
    return world


def windows(world, count):
    world.rng.seed(len(world.states))
    yield world.states[0], world.states[-1]
    for _ in range(count):
        yield sorted(world.rng.sample(world.states, 2), key=lambda state: state.index)


def steps(since, until):
    """Each state after `since` on the way to `until`, with the one before it."""
    later = [state for index, state in until.lineage().items() if index > since.index]
    return zip([since, *later], later, strict=False)


def modelled(world, table, since, until):
    """(index, key, kind, before, after) of each change."""
    for previous, state in steps(since, until):
        for row in USER_ROWS:
            before, after = world.side(previous, row), world.side(state, row)
            is_same = before[0] == after[0] and world.content(previous, row) == world.content(state, row)
            if row[0] != table or is_same:
                continue
            if state.index not in world.times:
                kind = "restored"
            elif state.index in world.expiries:
                kind = "expired"
            else:
                kind = "inserted" if before[0] is None else "deleted" if after[0] is None else "updated"
            yield state.index, row[1], kind, before, after


def observed(changes):
    return [
        (one.index, one.key, one.kind, (one.before, one.before_expires_ns), (one.after, one.after_expires_ns))
        for one in changes
    ]


def changed(before, after):
    """The fields that differ, and the new ones. `repr` tells 0 from 0.0 and from False."""
    old, new = (side[0].value if isinstance(side[0].value, dict) else {} for side in (before, after))
    return {name for name in old | new if repr(old.get(name)) != repr(new.get(name))}, new


@pytest.mark.parametrize("group_rows", [1, 2, 500])
def test_the_history_of_a_table(world, monkeypatch, group_rows):
    monkeypatch.setattr(adjacent, "GROUP_ROWS", group_rows)  # An entry with so many rows is read with a scan.
    monkeypatch.setattr(replay, "FLUSH_ROWS", 12)
    monkeypatch.setattr(replay.helpers, "useful_count", lambda _: 0)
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
            assert observed(changes) == [one for one in expected if one[2] == kind]


@pytest.mark.parametrize(("where", "holds"), FILTERS)
def test_where(world, where, holds):
    since, until = world.states[0], world.states[-1]
    updates = [one for one in modelled(world, "t", since, until) if one[2] == "updated"]
    changes = world.repo.history("t", since=since.bound, until=until.bound, where=where)
    assert observed(changes) == [one for one in updates if holds(*changed(*one[3:]))]


def test_a_diff_reports_the_rows_that_were_created_and_deleted_inside_it(world):
    for since, until in windows(world, 5):
        if since.index not in until.lineage():
            continue
        last = {one[1]: one for one in modelled(world, "t", since, until)}
        deletes = {
            key: index
            for key, (index, _, kind, _, _) in sorted(last.items())
            if kind == "deleted" and ("t", key) not in since.rows
        }
        expected = {}
        if deletes:
            expected["t"] = len(deletes), tuple(deletes), min(deletes.values()) - 1, max(deletes.values())
        assert world.repo.diff(since.bound, until.bound, ["t"]).transient == expected


def test_a_diff_reports_the_transactions_that_its_revert_splits(world):
    for since, until in windows(world, 4):
        if since.index not in until.lineage():
            continue
        result = world.repo.diff(since.bound, until.bound, ["t"])
        changes = list(result)
        for conflicts in (changes[::2], []):
            kept = {("t", one.key) for one in conflicts}
            undone = {("t", one.key) for one in changes} - kept
            left = [
                (state.index, [row[0] for row in state.written if row[0] == "t2" or row in kept])
                for _, state in steps(since, until)
                if state.written & undone
            ]
            indexes = tuple(index for index, tables in left if tables)
            tables = Counter(table for _, names in left for table in names)
            assert result.split_transactions(conflicts) == (len(indexes), tables, indexes[:5])
