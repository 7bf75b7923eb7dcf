"""A time between two runs means the state at the fork, if the later run restored `latest`.

A run is one start of a job that restores from its repository, and so forks a new timeline. `write_starts`
writes the repository of several such runs, and returns the state at the end of each. Run number n sets the
row KEY to n.

A part (`*.part`) holds the archived frames of a log segment that is not sealed yet.
"""

import shutil

import pytest

from neumann import Repository
from neumann.errors import BeyondArchive
from neumann.format import names
from neumann.format.times import NS_PER_S, time_text
from tests.support.many_starts import KEY, TABLE, put, write_log, write_starts
from tests.support.months import Months


def second_after(end):
    """Return the time one second after the state `end`, as text."""
    return time_text(end.time_ns + NS_PER_S)


def test_restores_and_reads_of_the_past_accept_such_a_time(tmp_path):
    first, second, last = write_starts(tmp_path / "repo", 3)
    repository = Repository(tmp_path / "repo")

    assert repository.restore(tmp_path / "data", until=second_after(first)).index == first.point.index
    assert [change.after.value for change in repository.history(TABLE, since=second_after(first))] == [2, 3]
    (change,) = repository.diff(second_after(first), second_after(second))
    assert (change.key, change.before.value, change.after.value) == (KEY, 1, 2)

    with pytest.raises(BeyondArchive):
        repository.open_at(second_after(last))


def test_missing_log_before_the_fork_is_not_a_pause(tmp_path):
    first, _ = write_starts(tmp_path, 2)

    min(tmp_path.glob("wal/*.part")).unlink()
    with pytest.raises(BeyondArchive):
        Repository(tmp_path).open_at(second_after(first))


def test_a_write_beyond_the_fork_is_not_left_out(tmp_path):
    first, _ = write_starts(tmp_path, 2)
    write_log(tmp_path, first, [put(-1)], names.PART)

    with pytest.raises(BeyondArchive):
        Repository(tmp_path).open_at(second_after(first))


def test_a_restore_to_an_index_does_not_show_that_the_log_ended_there(tmp_path):
    months = Months(tmp_path)
    months.pass_days(1)
    end = months.cluster.manifest
    months.cluster.wall_ns += 60 * NS_PER_S
    months.restore(end.point.index)

    with pytest.raises(BeyondArchive):
        Repository(months.path).open_at(second_after(end))


def test_a_backup_at_the_fork_serves_after_the_earlier_run_has_expired(tmp_path):
    root = tmp_path / "repo"
    (end,) = write_starts(root, 1)
    Repository(root).restore(tmp_path / "data", until="latest")

    # Keep only the snapshot with which the restored timeline begins.
    shutil.rmtree(root / names.SNAPSHOTS)
    shutil.copytree(names.Paths(str(tmp_path / "data")).snapshots, root / names.SNAPSHOTS)
    for segment in root.glob("wal/*.wal*"):
        segment.unlink()

    with Repository(root).open_at(second_after(end)) as state:
        assert state.get(TABLE, KEY).value == 1
