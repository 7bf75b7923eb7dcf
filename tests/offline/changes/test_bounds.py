"""The bounds of a diff and a history, and the errors that take the place of a shorter answer."""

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
from tests.embedded.driving import admin
from tests.support.histories import SECOND, Cluster, segment_files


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


def restored(repo, cluster, path, **target):
    repo.restore(path, node_id="n1", **target)
    child = Cluster.restored(cluster, str(path), {})
    child.wall_ns = child.manifest.history.records[-1].time_ns
    child.put("new", 1)
    child.seal()
    return child


def keys(changes):
    return [change.key for change in changes]


def test_every_form_of_a_bound(repo, cluster):
    first = cluster.frames[0]
    exact = repo.diff("a").since
    for since in ("a", first.last, time_text(first.time_ns), exact, str(exact)):
        assert keys(repo.diff(since)) == ["b", "c"]
    assert keys(repo.diff("b", cluster.manifest.snapshot_id)) == ["c"]
    assert keys(repo.diff("latest")) == []
    assert [change.index for change in repo.history("t", "a")] == [first.last]


def test_a_bound_in_log_that_a_restore_undid(repo, cluster, tmp_path):
    undone = cluster.frames[2]
    restored(repo, cluster, tmp_path / "new", until_name="a")
    for since in ("b", undone.last, time_text(undone.time_ns)):
        assert [(one.key, bool(one.after)) for one in repo.diff(since)] == [("b", False), ("new", True)]
    calls = []
    repo.diff("b", progress=lambda *call: calls.append(call))
    assert calls == sorted(calls)
    assert calls[-1][0] == calls[-1][1] > 0


@pytest.mark.parametrize("error", [errors.ArchiveGap, errors.Corrupt])
def test_damage_between_two_restorable_states(repo, cluster, error):
    segment = segment_files(cluster.archive)[1]
    if error is errors.ArchiveGap:
        segment.unlink()
    else:
        segment.write_bytes(segment.read_bytes().replace(b"\xa1t\xa1b", b"\xa1t\xa1x"))
    repo.open_at("latest").close()
    with pytest.raises(error):
        repo.diff(1)
    with pytest.raises(error):
        repo.history("t", "a")


@pytest.mark.integration
def test_only_the_default_start_of_a_table_moves_past_a_gap(tmp_path):
    """Bug: for a day after a forced recovery, `history TABLE` failed, and named no start that works."""
    data, repo = tmp_path / "data", neumann.Repository(tmp_path / "backups")
    with neumann.sync.open(data, protect=repo.location) as db:
        before = db.put("t", "before", 1)
        db.backup(repo.location)
        db.put("t", "lost", "in the missing segment")
        db.backup(repo.location)
        db.put("t", "after", 1)
    [segment] = [
        path for path in segment_files(f"{repo.location}/wal") if b"the missing" in path.read_bytes()
    ]
    segment.unlink()

    changes = repo.history("t")
    assert [change.key for change in changes] == ["after"]
    assert changes.notes
    for since in (before, "1 day ago"):
        with pytest.raises(errors.ArchiveGap) as refusal:
            repo.history("t", since=since)
        assert str(changes.since.index) in refusal.value.remedy


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ((datetime(2001, 1, 1, tzinfo=UTC),), errors.BeyondArchive),
        (("a", "1 minute ago"), errors.BeyondArchive),
        (("a", 1000), errors.BeyondArchive),
        (("unknown",), errors.BeyondArchive),
        (("b", "a"), errors.BadInput),
        (("2024-01-15 10:30",), errors.BadInput),
        ((None,), errors.BadInput),
        ((True,), errors.BadInput),
        (("a", "b", "t"), errors.BadInput),
        (("a", "b", ["locks"]), errors.BadInput),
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
    create_key_file(key_file)
    Path(location).mkdir()
    with opened(location, key_file) as (_, files):
        for path in filter(Path.is_file, Path(repo.location).rglob("*")):
            name = path.relative_to(repo.location)
            files.backend.create(str(name), path.read_bytes())
    return neumann.Repository(location, encryption_key_file=key_file)


@pytest.mark.integration
def test_a_conflict_shows_the_diff_of_each_side_first(repo, cluster, tmp_path):
    child = restored(repo, cluster, tmp_path / "new", until="latest")
    cluster.wall_ns = child.wall_ns + SECOND
    cluster.put("old", 1)
    cluster.seal()
    key_file = str(tmp_path / "key")
    repo = encrypted_copy(repo, str(tmp_path / "encrypted"), key_file)
    with pytest.raises(errors.WrongHistory) as refused:
        repo.diff("a")
    with opened(repo.location, key_file) as (_, files):
        contents = inventory.take(files).contents
        running = standing_of(files, cluster.manifest.history.timeline).problem
    commands, same = (
        re.findall(r"neumann-admin (diff [^;]+);(?=.*timeline-retire)", error.remedy)
        for error in (refused.value, running)
    )
    assert commands == same
    verified = [backup._replace(verified=True) for backup in contents.backups]
    held = policy.plan(contents._replace(backups=verified), policy.Keep()).held
    assert all(command in held for command in commands)
    outputs = [admin(*shlex.split(command), "--format", "json").out for command in commands]
    assert [set(re.findall(r'"key": ?"(\w+)"', output)) for output in outputs] == [{"old"}, {"new"}]


def test_progress_counts_the_replayed_entries(repo, cluster):
    calls = []
    repo.diff("a", progress=lambda *call: calls.append(call))
    entries = cluster.archived_end.last
    assert calls[0] == (0, entries)
    assert calls[-1] == (entries, entries)
