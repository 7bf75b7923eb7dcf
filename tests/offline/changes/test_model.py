"""`diff`, `history` and `revert` agree with a model, over random histories.

The histories have batches, failed conditions, resends, expiry and restores. `World` (model.py) writes them,
and keeps the expected `states`. For a row, which is a pair (table, key), `world.side(state, row)` is the
`Row` and the expiry time that a change reports, and `world.content(state, row)` is what a diff compares.

A second model (revert_model.py) covers reverts of some writes, with `fields`, `by_value` and a concurrent
writer.
"""

import random
import time
from itertools import islice

import pytest

import neumann.sync
from neumann.backup.replay import replay
from neumann.client.arguments import NO_PREFIX
from neumann.client.undo.revert import Revert
from neumann.errors import BadInput, ConditionFailed
from neumann.offline.changes import adjacent, compare
from neumann.offline.changes.lines import change_line, read_changes
from tests.offline.changes.model import USER_ROWS, World
from tests.offline.changes.revert_model import CONFLICT, KEYS, Model, Table, exact
from tests.support.histories import SECOND, T0
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=range(12))
def world(request, tmp_path_factory):
    """A random history with up to three restores. The parameter is its seed.

    Eight histories lie in the past, so their short lifetimes are over. Four lie in the future, so the log's
    time is ahead of every clock.
    """
    start_ns = T0 if request.param < 8 else time.time_ns() + 60 * SECOND
    world = World(tmp_path_factory.mktemp("world"), request.param, start_ns)
    world.work(15)
    for _ in range(request.param % 4):
        world.restore(world.rng.choice(world.states))
        world.work(8)
    return world


def random_windows(world, count):
    """Return random pairs (earlier state, later state), which do not depend on the tests that ran before."""
    world.rng.seed(len(world.states))
    return [sorted(world.rng.sample(world.states, 2)) for _ in range(count)]


def sides(change):
    """Return the row and its expiry time before a change, and after it."""
    return (change.before, change.before_expires_ns), (change.after, change.after_expires_ns)


@pytest.mark.parametrize("group_rows", [2, 3, 500])
def test_diff(world, monkeypatch, group_rows):
    monkeypatch.setattr(compare, "GROUP_ROWS", group_rows)
    monkeypatch.setattr(adjacent, "GROUP_ROWS", group_rows)  # Only a full group is read with a scan.
    monkeypatch.setattr(replay, "FLUSH_ROWS", 12)  # so that bounds fall on both sides of a flush
    monkeypatch.setattr(replay.helpers, "useful_count", lambda _: 0)  # Replay without helper processes.

    for since, until in random_windows(world, 10):
        tables = world.rng.choice((None, None, ["t"]))
        prefix = world.rng.choice(("", "", "a"))

        # A change counts the writes of its row between the two states, including those that were undone.
        between = since.lineage().keys() ^ until.lineage().keys()
        writes = [row for state in world.states if state.index in between for row in state.written]
        expected = []
        for row in USER_ROWS:
            table, key = row
            is_selected = key.startswith(prefix) and (tables is None or table in tables)
            if is_selected and world.content(since, row) != world.content(until, row):
                expected.append(
                    (table, key, world.side(since, row), world.side(until, row), writes.count(row))
                )

        changes = world.repo.diff(since.bound, until.bound, tables, prefix or NO_PREFIX)
        assert [(change.table, change.key, *sides(change), change.writes) for change in changes] == expected


def expected_history(world, row, since, until):
    """Return (index, time, before, after) of each change of the row between the two states."""
    expected = []
    previous = since
    for index, state in until.lineage().items():
        if index <= since.index:
            continue
        if world.has_changed(row, previous, state):
            restore_time_ns = state.history.records[-1].time_ns
            time_ns = world.times.get(index, restore_time_ns)
            expected.append((index, time_ns, world.side(previous, row), world.side(state, row)))
        previous = state
    return expected


def test_history(world):
    for since, until in random_windows(world, 10):
        row = world.rng.choice(USER_ROWS)
        expected = expected_history(world, row, since, until)

        changes = world.repo.history(*row, since.bound, until.bound)

        assert [(change.index, change.time_ns, *sides(change)) for change in changes] == expected


def is_past(expires_ns):
    return expires_ns is not None and expires_ns < time.time_ns()


def expected_revert(world, since, until):
    """Model a revert of the diff from `since` to `until` that skips conflicts.

    Returns the values afterwards, the number of reverted rows, and the conflicting rows.
    """
    now = world.states[-1]
    values = {row: now.rows[row].value for row in USER_ROWS if row in now.rows}
    reverted = 0
    conflicts = []
    for row in USER_ROWS:
        # The row did not change in the window, or has its old content again.
        if world.content(since, row) in (world.content(until, row), world.content(now, row)):
            continue

        # The revert would delete the row, and it is absent already.
        before, expires_ns = world.side(since, row)
        is_gone = before is None or is_past(expires_ns)
        if is_gone and row not in now.rows:
            continue

        # A change after the window is a conflict, unless the row has only expired.
        _, after_expires_ns = world.side(until, row)
        has_expired = row not in now.rows and is_past(after_expires_ns)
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
        # By default, a conflict stops the whole revert.
        if conflicts:
            untouched = values_in(db)
            with pytest.raises(ConditionFailed):
                db.revert(changes)
            assert values_in(db) == untouched

        # The second revert finds nothing left to do.
        for count in (reverted, 0):
            result = db.revert(changes, skip_conflicts=bool(conflicts))
            assert [(change.table, change.key) for change in result.conflicts] == conflicts
            assert result.reverted == count
            assert values_in(db) == values


def test_a_restore_of_the_earlier_state_leaves_nothing_to_revert(world, tmp_path):
    """Earlier restores have postponed the expiry times of that state."""
    last = world.states[-1]
    since = [state for state in world.states if state.history == last.history][1]
    lines = [change_line(change).encode() for change in world.repo.diff(since.bound, last.bound)]

    world.repo.restore(tmp_path / "data", until_index=since.index)
    with neumann.sync.open(tmp_path / "data", shared=False) as db:
        result = db.revert(read_changes(lines, "diff"))

    assert result.reverted == 0
    assert result.conflicts == []


def test_a_file_of_changes_keeps_every_field_and_expiry_time(world):
    for since, until in random_windows(world, 3):
        changes = list(world.repo.diff(since.bound, until.bound))
        read_back = list(read_changes((change_line(change).encode() for change in changes), "diff"))
        assert read_back == changes
        for change in read_back:
            row = change.table, change.key
            assert sides(change) == (world.side(since, row), world.side(until, row))


# The options (fields, by_value) of the revert for each seed.
OPTIONS = [(None, False), (None, True), (["x"], False), (["x", "y"], False)] * 4


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    """A table with a random history for each of the OPTIONS, and their repository."""
    root = tmp_path_factory.mktemp("fields")
    with neumann.sync.open(root / "data", protect=created(root / "repo"), timeout_s=60) as db:
        tables = [Table(db, f"t{seed}", random.Random(seed)) for seed in range(len(OPTIONS))]
        for table in tables:
            table.write_randomly(30)
        db.wait_protected(60)
        yield tables, neumann.Repository(root / "repo")


def expected_partial_revert(table, model, checked):
    """Return the value of each key after the revert, and (key, index) of each conflict.

    `checked` has the newest write of each row at the time of the revert's check.
    """
    expected = {key: table.value(key) for key in KEYS}
    conflicts = []
    for key, writes in table.writes.items():
        older, run = model.split(writes)
        conflicts += [(key, write.entry) for write in older]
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
    return expected, conflicts


@pytest.mark.parametrize("seed", range(len(OPTIONS)))
def test_revert_of_some_writes_beside_a_concurrent_writer(tables, seed, monkeypatch):
    all_tables, repo = tables
    table = all_tables[seed]
    db = table.db
    fields, by_value = OPTIONS[seed]

    # Select three quarters of the changes.
    history = list(repo.history(table.name, since=0))
    changes = table.rng.sample(history, len(history) * 3 // 4)
    model = Model({change.index for change in changes}, fields, by_value)

    # Another client writes before the revert checks the rows, and again between its check and its write.
    table.write_randomly(2)
    checked = {key: writes[-1] for key, writes in table.writes.items() if writes}
    real_write = Revert.write

    def write_after_others(*arguments):
        table.write_randomly(3)
        real_write(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Revert, "write", write_after_others)
        result = db.revert(changes, skip_conflicts=True, fields=fields, by_value=by_value)

    expected, conflicts = expected_partial_revert(table, model, checked)
    rows = {row.key: exact(row.value) for row in db.scan(table.name)}
    assert rows == {key: exact(value) for key, value in expected.items() if value}
    assert [(change.key, change.index) for change in result.conflicts] == conflicts
    assert result.reverted == sum(exact(expected[key]) != exact(table.value(key)) for key in KEYS)

    # A repetition changes none of the rows that the other client left alone after the check.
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

    # An empty result loses nothing by being read, so it is accepted.
    empty = repo.diff(0, tables=[table.name], prefix="no such key")
    assert not list(empty)
    result = table.db.revert(empty)
    assert result.reverted == 0
    assert result.conflicts == []


def test_a_diff_that_scans_for_expiry_records_finds_the_same_changes(world, monkeypatch):
    for since, until in random_windows(world, 2):
        expected = list(world.repo.diff(since.bound, until.bound))
        with monkeypatch.context() as patch:
            patch.setattr(compare, "_ROWS_WORTH_A_SCAN", 0)
            assert list(world.repo.diff(since.bound, until.bound)) == expected
