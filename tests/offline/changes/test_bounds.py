"""`diff` and `history` accept each form of a bound, and raise an error instead of giving a partial answer.

A bound (`since` or `until`) is an index, a time, a restore point, a backup or "latest". `Cluster` writes the
repository without a node: `put` writes a row, `seal(name)` archives the log with a restore point, and
`snapshot` takes a backup. `run_admin_process` runs `neumann-admin`.
"""

import re
import shlex
from datetime import UTC, datetime
from pathlib import Path

import pytest

import neumann
import neumann.sync
from neumann import errors
from neumann.backends.keys import create_key_file
from neumann.backup.files.access import opened
from neumann.backup.retention import inventory, policy
from neumann.backup.standing import standing_of
from neumann.env.disk import RealDisk
from neumann.format.times import time_text
from tests.embedded.driving import run_admin_process
from tests.support.histories import SECOND, Cluster, segment_files
from tests.support.repositories import created


@pytest.fixture
def repo(tmp_path):
    return neumann.Repository(tmp_path / "repo")


@pytest.fixture
def cluster(repo, tmp_path):
    """The rows a, b and c. A restore point of the same name follows each, and a backup follows all."""
    cluster = Cluster.fresh(RealDisk(), str(tmp_path), archive=f"{repo.location}/wal")
    for key in "abc":
        cluster.put(key, 1)
        cluster.seal(key)
    cluster.snapshot(f"{repo.location}/snapshots")
    return cluster


def restore_and_write(repo, cluster, path, **target):
    """Restore to `target` in `path`, write and archive the row `new` there, and return that cluster."""
    repo.restore(path, node_id="n1", **target)
    child = Cluster.restored(cluster, str(path), {})
    child.wall_ns = child.manifest.history.records[-1].time_ns
    child.put("new", 1)
    child.seal()
    return child


def keys(changes):
    return [change.key for change in changes]


def test_every_form_of_a_bound(repo, cluster):
    put_of_a = cluster.frames[0]
    bound_object = repo.diff("a").since

    # Each of these names the state after the put of a.
    for since in ("a", put_of_a.last, time_text(put_of_a.time_ns), bound_object, str(bound_object)):
        assert keys(repo.diff(since)) == ["b", "c"]

    assert keys(repo.diff("b", cluster.manifest.snapshot_id)) == ["c"]
    assert keys(repo.diff("latest")) == []
    assert [change.index for change in repo.history("t", "a")] == [put_of_a.last]


def test_a_bound_in_log_that_a_restore_undid(repo, cluster, tmp_path):
    put_of_b = cluster.frames[2]
    restore_and_write(repo, cluster, tmp_path / "new", until_name="a")

    for since in ("b", put_of_b.last, time_text(put_of_b.time_ns)):
        changes = [(change.key, change.after is not None) for change in repo.diff(since)]
        assert changes == [("b", False), ("new", True)]  # b is deleted, and `new` exists.

    # The progress only grows, and ends at its total.
    calls = []
    repo.diff("b", progress=lambda *call: calls.append(call))
    assert calls == sorted(calls)
    done, total = calls[-1]
    assert done == total > 0


@pytest.mark.parametrize("error", [errors.ArchiveGap, errors.Corrupt])
def test_damage_between_two_restorable_states(repo, cluster, error):
    segment = segment_files(cluster.archive)[1]
    if error is errors.ArchiveGap:
        segment.unlink()
    else:
        # Change the key of the row t/b, which MessagePack encodes like this.
        segment.write_bytes(segment.read_bytes().replace(b"\xa1t\xa1b", b"\xa1t\xa1x"))

    # The backup is after the damage, so the newest state can be read. The changes before it cannot.
    repo.open_at("latest").close()
    with pytest.raises(error):
        repo.diff(1)
    with pytest.raises(error):
        repo.history("t", "a")


@pytest.mark.integration
def test_only_the_default_start_of_a_table_moves_past_a_gap(tmp_path):
    """Bug: for a day after a forced recovery, `history TABLE` failed, and named no start that works."""
    data, repo = tmp_path / "data", neumann.Repository(tmp_path / "backups")
    with neumann.sync.open(data, protect=created(repo.location)) as db:
        before = db.put("t", "before", 1)
        db.backup(repo.location)
        db.put("t", "lost", "in the missing segment")
        db.backup(repo.location)
        db.put("t", "after", 1)
    segments = segment_files(f"{repo.location}/wal")
    [segment] = [path for path in segments if b"the missing" in path.read_bytes()]
    segment.unlink()

    changes = repo.history("t")
    assert [change.key for change in changes] == ["after"]
    assert changes.notes

    # An explicit start before the gap is refused, with the start that works.
    for since in (before, "1 day ago"):
        with pytest.raises(errors.ArchiveGap) as refusal:
            repo.history("t", since=since)
        assert str(changes.since.index) in refusal.value.remedy


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        pytest.param((datetime(2001, 1, 1, tzinfo=UTC),), errors.BeyondArchive, id="start before the log"),
        pytest.param(("a", "1 minute ago"), errors.BeyondArchive, id="end after the log"),
        pytest.param(("a", 1000), errors.BeyondArchive, id="index after the log"),
        pytest.param(("unknown",), errors.BeyondArchive, id="unknown name"),
        pytest.param(("b", "a"), errors.BadInput, id="end before the start"),
        pytest.param(("2024-01-15 10:30",), errors.BadInput, id="time without a zone"),
        pytest.param((None,), errors.BadInput, id="None"),
        pytest.param((True,), errors.BadInput, id="a boolean"),
        pytest.param(("a", "b", "t"), errors.BadInput, id="tables as a string"),
        pytest.param(("a", "b", ["locks"]), errors.BadInput, id="table of the locks"),
    ],
)
def test_refusals(repo, cluster, arguments, error):
    with pytest.raises(error):
        repo.diff(*arguments)


def test_closed_changes_do_not_look_complete(repo, cluster):
    with repo.diff("a") as changes:
        next(changes)
    with pytest.raises(errors.BadInput):
        next(changes)


def encrypted_copy(repo, location, key_file):
    """Create a key, copy the repository to `location` with encryption, and return the copy."""
    create_key_file(key_file)
    Path(location).mkdir()
    with opened(location, key_file) as (_, files):
        for path in filter(Path.is_file, Path(repo.location).rglob("*")):
            name = path.relative_to(repo.location)
            files.backend.create(str(name), path.read_bytes())
    return neumann.Repository(location, encryption_key_file=key_file)


@pytest.mark.integration
def test_a_conflict_shows_the_diff_of_each_side_first(repo, cluster, tmp_path):
    # The old timeline writes after the restore, so the two timelines conflict.
    child = restore_and_write(repo, cluster, tmp_path / "new", until="latest")
    cluster.wall_ns = child.wall_ns + SECOND
    cluster.put("old", 1)
    cluster.seal()
    key_file = str(tmp_path / "key")
    repo = encrypted_copy(repo, str(tmp_path / "encrypted"), key_file)

    # Three places explain the conflict: a refused diff, the check of a running cluster, and expiry.
    with pytest.raises(errors.WrongHistory) as refused:
        repo.diff("a")
    with opened(repo.location, key_file) as (_, files):
        contents = inventory.take(files).contents
        standing_problem = standing_of(files, cluster.manifest.history.timeline).problem

    def diff_commands(error):
        """Return the diff commands that the remedy lists before it advises timeline-retire."""
        return re.findall(r"neumann-admin (diff [^;]+);(?=.*timeline-retire)", error.remedy, re.DOTALL)

    commands = diff_commands(refused.value)
    assert commands == diff_commands(standing_problem)
    verified = [backup._replace(verified=True) for backup in contents.backups]
    reason_for_no_expiry = policy.plan(contents._replace(backups=verified), policy.Keep()).held
    assert all(command in reason_for_no_expiry for command in commands)

    # Each command shows the row that only its timeline has.
    outputs = [run_admin_process(*shlex.split(command), "--format", "json").out for command in commands]
    assert [set(re.findall(r'"key": ?"(\w+)"', output)) for output in outputs] == [{"old"}, {"new"}]


def test_progress_counts_the_replayed_entries(repo, cluster):
    calls = []
    repo.diff("a", progress=lambda *call: calls.append(call))

    entries = cluster.archived_end.last
    assert calls[0] == (0, entries)
    assert calls[-1] == (entries, entries)
