"""A part of a repository that cannot be reached is not an empty one, and a copy does not ignore a corrupt
target."""

from __future__ import annotations

import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.backends.keys import create_key_file
from neumann.backup.copy import copy
from neumann.backup.files.access import opened
from neumann.backup.files.extent import note_log
from neumann.errors import ArchiveGap, Corrupt, RefusedByState
from neumann.format import names
from tests.backup.corrupting import corrupt
from tests.support.histories import segment_files
from tests.support.months import Months, files_in


@pytest.fixture
def months(tmp_path):
    made = Months(tmp_path / "cluster")
    made.pass_days(2)
    Repository(made.path).pin("latest")
    assert Repository(made.path).verify().ok
    return made


@pytest.fixture(params=["plain", "encrypted"])
def second(request, months, tmp_path):
    """A complete copy, and the directory that has its wal/."""
    root, key = tmp_path / "second", None
    root.mkdir()
    if request.param == "encrypted":
        create_key_file(key := f"{tmp_path}/key")
    repo = Repository(root, encryption_key_file=key)
    assert Repository(months.path).copy_to(repo).ok
    return repo, root / "encrypted" if key else root


def dangle(path):
    shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    path.symlink_to("unmounted/volume")


@pytest.mark.parametrize("part", ["wal", "snapshots"])
def test_every_call_refuses_a_dangling_directory(months, second, tmp_path, part):
    repo, root = second
    dangle(root / part)
    for call in (
        repo.list,
        repo.verify,
        lambda: repo.expire(confirm=True),
        lambda: repo.restore(tmp_path / "restored", until="latest"),
        lambda: repo.copy_to(Repository(months.path)),
        lambda: Repository(months.path).copy_to(repo),
    ):
        with pytest.raises(RefusedByState) as refused:
            call()
        assert refused.value.detail["path"] == f"{repo.location}/{part}"


@pytest.mark.parametrize(
    "location", ["directory", pytest.param("host", marks=pytest.mark.release)], indirect=True
)
def test_a_dangling_log_is_refused_on_every_file_system(location, tmp_path):
    dangle(tmp_path / "repo/wal")
    with pytest.raises(RefusedByState):
        Repository(location).expire()


@pytest.mark.parametrize("pattern", ["records", "records/pin", "records/pin/*"])
def test_dangling_records_stop_expiry_and_copies_but_no_restore(months, second, tmp_path, pattern):
    repo, root = second
    backup = repo.list().backups[0].id
    dangle(next(root.glob(pattern)))
    for call in (repo.verify, repo.expire, lambda: repo.copy_to(Repository(months.path))):
        with pytest.raises(RefusedByState):
            call()
    assert repo.restore(tmp_path / "latest", until="latest").rows
    assert repo.restore(tmp_path / "backup", until_name=backup).rows


@pytest.mark.parametrize("part", ["backup", "part"])
def test_a_copy_refuses_a_dangling_file(months, tmp_path, part):
    (tmp_path / "second").mkdir()
    segment = segment_files(f"{months.path}/wal")[-1]
    backup = next(months.path.glob("snapshots/*-*"))
    dangle(backup if part == "backup" else segment.with_name(f"{segment.name}.part"))
    with pytest.raises(RefusedByState):
        Repository(months.path).copy_to(tmp_path / "second")


@pytest.mark.parametrize(("part", "error"), [("wal", ArchiveGap), ("snapshots", Corrupt)])
def test_a_copy_of_an_empty_mount_point_fails(months, tmp_path, part, error):
    (tmp_path / "second").mkdir()
    repository = months.repository()
    repository.write_record("backup", repository.find("latest").id, {"name": "nightly"})
    (months.path / part).rename(tmp_path / "unmounted")
    (months.path / part).mkdir()
    done = copy(repository, months.repository(tmp_path / "second"), lambda: 0)
    assert [type(problem) for problem in done.problems] == [error]


@pytest.mark.parametrize("pattern", ["wal/*.history", "snapshots/*/manifest"])
def test_a_copy_replaces_a_corrupt_file_at_the_target(months, second, tmp_path, pattern):
    repo, root = second
    for path in (next(root.glob(pattern)), *root.glob("key.1")):
        corrupt(path)
    months.pass_days(1)
    assert Repository(months.path).copy_to(repo).ok
    assert repo.verify().ok
    assert repo.restore(tmp_path / "restored", until="latest").rows


def test_a_corrupt_history_file_that_the_source_cannot_replace_fails_the_copy(months, second):
    repo, root = second
    corrupt(next(root.glob("wal/*.history")))
    before, own = files_in(root), next(months.path.glob("wal/*.history"))
    for harm in (corrupt, lambda path: path.unlink()):
        harm(own)
        assert {type(error) for error in Repository(months.path).copy_to(repo).problems} == {Corrupt}
    assert files_in(root) == before


@pytest.mark.integration
def test_no_backup_is_stored_beside_a_log_that_has_vanished(tmp_path):
    """Only the repository's record shows that the log was archived here."""
    (tmp_path / "repo").mkdir()
    with neumann.sync.open(tmp_path / "data") as db:
        db.put("t", "k", 1)
        db.backup(tmp_path / "repo")
        with opened(f"{tmp_path}/repo") as (_, files):
            timeline = files.find("latest").manifest.history.timeline
            files.write(f"wal/{names.segment_name(timeline, 1)}", b"")
            note_log(files)
        shutil.rmtree(tmp_path / "repo/wal")
        before = files_in(tmp_path / "repo")
        db.put("t", "k", 2)
        with pytest.raises(RefusedByState):
            db.backup(tmp_path / "repo")
        assert files_in(tmp_path / "repo") == before
