"""`diff`, `history` and `revert` agree with a model, over random histories.

The histories have batches, failed conditions, resends, expiry and restores. A second model covers reverts of
some writes, with `fields`, `by_value` and a concurrent writer.
"""

import random
import time
from itertools import islice

import pytest

import neumann.sync
from neumann.backup.replay import replay
from neumann.client.undo.revert import Revert
from neumann.errors import BadInput, ConditionFailed
from neumann.offline.changes import adjacent, compare
from neumann.offline.changes.lines import change_line, read_changes
from tests.offline.changes.model import ROWS, World
from tests.offline.changes.revert_model import CONFLICT, KEYS, Model, Table, exact
from tests.support.histories import SECOND, T0

pytestmark = pytest.mark.integration

USER_ROWS = sorted(row for row in ROWS if row[0] != "locks")


@pytest.fixture(scope="module", params=range(12))
def world(request, tmp_path_factory):
    """In the past, the short lifetimes are over. In the future, log time is ahead of every clock."""
    start_ns = T0 if request.param < 8 else time.time_ns() + 60 * SECOND
    world = World(tmp_path_factory.mktemp("world"), request.param, start_ns)
    world.work(15)
    for _ in range(request.param % 4):
        world.restore(world.rng.choice(world.states))
        world.work(8)
    return world


def pairs(world, count):
    world.rng.seed(len(world.states))
    return [sorted(world.rng.sample(world.states, 2)) for _ in range(count)]


def sides(change):
    return (change.before, change.before_expires_ns), (change.after, change.after_expires_ns)


@pytest.mark.parametrize("group_rows", [2, 3, 500])
def test_diff(world, monkeypatch, group_rows):
    monkeypatch.setattr(compare, "GROUP_ROWS", group_rows)
    monkeypatch.setattr(adjacent, "GROUP_ROWS", group_rows)  # Only a full group is read with a scan.
    monkeypatch.setattr(replay, "FLUSH_ROWS", 12)  # so that bounds fall on both sides of a flush
    monkeypatch.setattr(replay.helpers, "useful_count", lambda _: 0)
    for since, until in pairs(world, 10):
        tables = world.rng.choice((None, None, ["t"]))
        prefix = world.rng.choice(("", "", "a"))
        between = since.lineage().keys() ^ until.lineage().keys()
        writes = [row for state in world.states if state.index in between for row in state.written]
        expected = [
            (*row, world.side(since, row), world.side(until, row), writes.count(row))
            for row in USER_ROWS
            if world.content(since, row) != world.content(until, row)
            if row[1].startswith(prefix) and (tables is None or row[0] in tables)
        ]
        changes = world.repo.diff(since.bound, until.bound, tables, prefix)
        assert [(one.table, one.key, *sides(one), one.writes) for one in changes] == expected


def test_history(world):
    for since, until in pairs(world, 10):
        row = world.rng.choice(USER_ROWS)
        expected = []
        previous = since
        for index, state in until.lineage().items():
            if index <= since.index:
                continue
            before = world.side(previous, row)
            after = world.side(state, row)
            if before[0] != after[0] or world.content(previous, row) != world.content(state, row):
                time_ns = world.times.get(index, state.history.records[-1].time_ns)
                expected.append((index, time_ns, before, after))
            previous = state
        changes = world.repo.history(*row, since.bound, until.bound)
        assert [(one.index, one.time_ns, *sides(one)) for one in changes] == expected


def expected_revert(world, since, until):
    """The values after a revert that skips conflicts, the number of its writes, and the conflicting rows."""
    now = world.states[-1]
    values = {row: now.rows[row].value for row in USER_ROWS if row in now.rows}
    reverted = 0
    conflicts = []
    for row in USER_ROWS:
        if world.content(since, row) in (world.content(until, row), world.content(now, row)):
            continue
        before, expires_ns = world.side(since, row)
        is_gone = before is None or (expires_ns is not None and expires_ns < time.time_ns())
        if is_gone and row not in now.rows:
            continue
        _, after_expires_ns = world.side(until, row)
        has_expired = (
            row not in now.rows and after_expires_ns is not None and after_expires_ns < time.time_ns()
        )
        if now.rows.get(row) != until.rows.get(row) and not has_expired:
            conflicts.append(row)
            continue
        reverted += 1
        if is_gone:
            del values[row]
        else:
            values[row] = before.value
    return values, reverted, conflicts


def values_in(db):
    return {(table, row.key): row.value for table in ("t", "t2") for row in db.scan(table)}


@pytest.mark.parametrize("later_entries", [0, 8])
def test_revert(world, later_entries, tmp_path):
    world.rng.seed(len(world.states) + later_entries)
    until = world.states[-1 - later_entries]
    since = world.rng.choice(world.states[: -1 - later_entries])
    values, reverted, conflicts = expected_revert(world, since, until)
    changes = list(world.repo.diff(since.bound, until.bound))
    world.repo.restore(tmp_path / "data", until="latest")
    with neumann.sync.open(tmp_path / "data", shared=False) as db:
        if conflicts:
            untouched = values_in(db)
            with pytest.raises(ConditionFailed):
                db.revert(changes)
            assert values_in(db) == untouched
        for count in (reverted, 0):
            result = db.revert(changes, skip_conflicts=bool(conflicts))
            assert [(one.table, one.key) for one in result.conflicts] == conflicts
            assert result.reverted == count
            assert values_in(db) == values


def test_a_restore_of_the_earlier_state_leaves_nothing_to_revert(world, tmp_path):
    """Earlier restores have postponed the expiry times of that state."""
    last = world.states[-1]
    since = [state for state in world.states if state.history == last.history][1]
    lines = [change_line(change).encode() for change in world.repo.diff(since.bound, last.bound)]
    world.repo.restore(tmp_path / "data", until_index=since.index)
    with neumann.sync.open(tmp_path / "data", shared=False) as db:
        assert db.revert(read_changes(lines, "diff")) == (0, [])


def test_a_file_of_changes_keeps_every_field_and_expiry_time(world):
    for since, until in pairs(world, 3):
        changes = list(world.repo.diff(since.bound, until.bound))
        read = list(read_changes((change_line(change).encode() for change in changes), "diff"))
        assert read == changes
        for change in read:
            row = change.table, change.key
            assert sides(change) == (world.side(since, row), world.side(until, row))


OPTIONS = [(None, False), (None, True), (["x"], False), (["x", "y"], False)] * 4


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    """One table with a random history for each of the options, and their repository."""
    root = tmp_path_factory.mktemp("fields")
    with neumann.sync.open(root / "data", protect=root / "repo", timeout_s=60) as db:
        tables = [Table(db, f"t{seed}", random.Random(seed)) for seed in range(len(OPTIONS))]
        for table in tables:
            table.write_randomly(30)
        db.wait_protected(60)
        yield tables, neumann.Repository(root / "repo")


@pytest.mark.parametrize("seed", range(len(OPTIONS)))
def test_revert_of_some_writes_beside_a_concurrent_writer(tables, seed, monkeypatch):
    all_tables, repo = tables
    table = all_tables[seed]
    db = table.db
    fields, by_value = OPTIONS[seed]
    history = list(repo.history(table.name, since=0))
    changes = table.rng.sample(history, len(history) * 3 // 4)
    model = Model({change.index for change in changes}, fields, by_value)
    table.write_randomly(2)
    checked = {key: writes[-1] for key, writes in table.writes.items() if writes}
    write = Revert.write

    def write_after_others(*arguments):
        table.write_randomly(3)
        write(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Revert, "write", write_after_others)
        result = db.revert(changes, skip_conflicts=True, fields=fields, by_value=by_value)

    expected = {key: table.value(key) for key in KEYS}
    conflicts = []
    for key, writes in table.writes.items():
        older, run = model.split(writes)
        conflicts += [(key, one.entry) for one in older]
        if not run:
            continue
        outcome = model.outcome(run, checked[key])
        if outcome != CONFLICT:
            if exact(outcome) == exact(checked[key].after):
                continue  # The check found nothing to write, so the row is not read again.
            outcome = model.outcome(run, writes[-1])
        if outcome == CONFLICT:
            conflicts.append((key, run[-1].entry))
        else:
            expected[key] = outcome
    rows = {row.key: exact(row.value) for row in db.scan(table.name)}
    assert rows == {key: exact(value) for key, value in expected.items() if value}
    assert [(change.key, change.index) for change in result.conflicts] == conflicts
    assert result.reverted == sum(exact(expected[key]) != exact(table.value(key)) for key in KEYS)
    unraced = [change for change in changes if checked[change.key] == table.writes[change.key][-1]]
    assert db.revert(unraced, skip_conflicts=True, fields=fields, by_value=by_value).reverted == 0


@pytest.mark.parametrize("reads_past_the_end", [True, False])
def test_a_result_that_was_already_read_is_refused(tables, reads_past_the_end):
    [table, *_], repo = tables
    count = len(list(repo.diff(0, tables=[table.name])))
    changes = repo.diff(0, tables=[table.name])
    assert list(islice(changes, count + reads_past_the_end))
    with pytest.raises(BadInput):
        table.db.revert(changes)
    empty = repo.diff(0, tables=[table.name], prefix="no such key")
    assert not list(empty)
    assert table.db.revert(empty) == (0, [])


def test_a_diff_that_scans_for_expiry_records_finds_the_same_changes(world, monkeypatch):
    for since, until in pairs(world, 2):
        expected = list(world.repo.diff(since.bound, until.bound))
        with monkeypatch.context() as patch:
            patch.setattr(compare, "_ROWS_WORTH_A_SCAN", 0)
            assert list(world.repo.diff(since.bound, until.bound)) == expected
