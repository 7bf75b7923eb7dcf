"""`source` turns --repo, --wal-dir and --snapshot-dir into the locations of the log and of the snapshots.

In the resulting `SourceDirectories(wal_dir, snapshot_dir)`, an empty string means that there is no such
directory. `raises_with` is `pytest.raises` that also checks the error's `detail`.
"""

from pathlib import Path

import pytest

from neumann.backends.location import normalize
from neumann.backup.archive.search import EntryQuery, search
from neumann.backup.archive.sources import SourceDirectories, source
from neumann.backup.restorable.survey import survey
from neumann.env.disk import RealDisk
from neumann.errors import BadInput, NeumannError, NotFound
from tests.backup.archive.refusals import raises_with

DISK = RealDisk()


def test_a_repository_is_a_wal_and_a_snapshot_directory(tmp_path: Path) -> None:
    (tmp_path / "snapshots").mkdir()
    assert source(DISK, repo=str(tmp_path)) == SourceDirectories("", f"{tmp_path}/snapshots")

    (tmp_path / "wal").mkdir()
    assert source(DISK, repo=f"{tmp_path}/") == SourceDirectories(f"{tmp_path}/wal", f"{tmp_path}/snapshots")
    assert source(DISK, wal_dir=f"{tmp_path}/wal") == SourceDirectories(f"{tmp_path}/wal", "")


def test_an_archive_without_a_segment_is_empty_and_no_failure(tmp_path: Path) -> None:
    """Bug: wal-list ended with a traceback if the archive had only a history file."""
    surveyed = survey(DISK, source(DISK, wal_dir=str(tmp_path)), bodies=True)

    assert surveyed.check == ([], [], 0)
    assert surveyed.recoverable == {}

    problems: list[NeumannError] = []
    assert list(search(surveyed.catalog, EntryQuery(), problems)) == []
    assert problems == []


def test_options_that_name_no_source(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")

    with pytest.raises(BadInput, match="name one source"):
        source(DISK)
    with pytest.raises(BadInput, match="name one source"):
        source(DISK, repo="/a", wal_dir="/b")
    with pytest.raises(BadInput, match="exclude each other"):
        source(DISK, repo=str(tmp_path), snapshot_dir=str(tmp_path))

    with pytest.raises(NotFound, match="neither wal/ nor snapshots/"):
        source(DISK, repo=str(tmp_path))
    with pytest.raises(NotFound):
        source(DISK, wal_dir=f"{tmp_path}/nothing")
    with raises_with(BadInput, kind="file"):
        source(DISK, wal_dir=f"{tmp_path}/file")


@pytest.mark.parametrize(
    "name",
    ["ftp://host/wal", "s3://", "s3://a/wal", "S3://bucket/wal", "wal", "-x:wal", "s3:/backups/x", "s3:x"],
)
def test_an_invalid_location_is_refused_in_one_line(name: str) -> None:
    with pytest.raises(BadInput) as refused:
        source(DISK, wal_dir=name)

    assert "\n" not in str(refused.value)
    assert name in str(refused.value)


def test_a_location_has_one_form() -> None:
    normal_forms = {
        "/a//b/": "/a/b",
        "backup:/a/b/": "backup:/a/b",
        "me@backup:": "me@backup:.",
        "backup:x": "backup:x",
    }
    normal_forms |= {f"s3://bucket{path}": "s3://bucket/a/b" for path in ("/a/b/", "//a/b", "/a///b//")}

    assert {name: normalize(name, "--wal-dir") for name in normal_forms} == normal_forms
