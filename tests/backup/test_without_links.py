"""A mount without hard links holds backups at their full size, and refuses the log.

In a directory, backups normally share their table files as hard links. The fixture `mount` makes `os.link`
fail below one directory, with the errno that `code` names.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup.
"""

import errno
import os

import pytest

from neumann import Repository
from neumann.backends.keys import create_key_file
from neumann.backends.router import Backends
from neumann.backup import damage, upload
from neumann.backup.copy import copy
from neumann.backup.files.repository import RepositoryFiles
from neumann.env.disk import RealDisk
from neumann.errors import NotFound, RefusedByState
from tests.backup.conftest import problems_in
from tests.support.months import Months, files_in

for_each_link_error = pytest.mark.parametrize("code", ["EPERM", "ENOTSUP", "ENOSYS", "EIO"])


@pytest.fixture
def code():
    """The error of link(2), unless a test is parametrized with others."""
    return "EPERM"


@pytest.fixture
def mount(tmp_path, monkeypatch, code):
    """A directory in which link(2) fails with this error."""
    directory = tmp_path / "mount"
    real_link = os.link
    number = getattr(errno, code)

    def link(source, target):
        if str(target).startswith(f"{directory}/"):
            raise OSError(number, os.strerror(number), source)
        real_link(source, target)

    directory.mkdir()
    monkeypatch.setattr(os, "link", link)
    return directory


@pytest.fixture
def months(tmp_path):
    months = Months(tmp_path)
    months.pass_days(1)
    return months


def back_up(months, location):
    """Take another backup that has the same table files."""
    months.cluster.put("other", 1)
    source = months.same_rows(months.repository().find("latest").id)
    return upload.create(months.repository(location), source, 0)


@for_each_link_error
def test_each_backup_copies_all_files_and_warns(months, mount, caplog):
    for run in (1, 2):
        copied = back_up(months, mount)
        assert copied.moved_bytes == copied.bytes > 0
        assert [record.levelname for record in caplog.records] == ["WARNING"] * run
    assert [backup.is_complete for backup in months.repository(mount).backups()] == [True, True]


def test_a_copy_of_several_backups_warns_once(months, mount, tmp_path, caplog):
    source = tmp_path / "source"
    source.mkdir()
    for _ in range(3):
        back_up(months, source)
    assert not caplog.records

    result = copy(months.repository(source), months.repository(mount), lambda: 0)

    assert [problem.code for problem in result.problems] == [NotFound.code]  # The source lacks its log.
    assert files_in(mount) == files_in(source)
    assert [record.module for record in caplog.records] == ["upload"]


@for_each_link_error
def test_a_copy_of_the_log_is_refused_with_a_remedy_that_works(months, mount, code):
    source = months.repository()
    target = months.repository(mount)
    with pytest.raises(OSError if code == "EIO" else RefusedByState, match=r"hard links.*--backups-only"):
        copy(source, target, lambda: 0)
    assert not [path for path in mount.rglob("*") if path.is_file()]

    assert copy(source, target, lambda: 0, backups_only=True).ok
    assert not problems_in(target)


def test_a_new_encrypted_repository_is_refused(months, mount, tmp_path):
    key_file = f"{tmp_path}/key"
    create_key_file(key_file)
    with pytest.raises(RefusedByState):
        Repository(months.path).copy_to(Repository(mount, encryption_key_file=key_file), backups_only=True)


def test_a_repair_replaces_every_corrupt_copy(months, mount):
    for _ in range(2):
        back_up(months, mount)
    repository = months.repository(mount)
    paths = sorted(mount.glob("snapshots/*/*.table"))
    intact = [path.read_bytes() for path in paths]

    for path in paths:
        path.write_bytes(b"corrupt")
    damage.record(repository, damage.examine(repository, list(map(str, paths))).corrupt, 0)

    assert len(back_up(months, mount).repaired) == 2
    assert [path.read_bytes() for path in paths] == intact


def test_an_encrypted_repository_that_was_moved_there_warns_too(months, mount, tmp_path, caplog):
    key_file = f"{tmp_path}/key"
    create_key_file(key_file)
    earlier = tmp_path / "earlier"
    earlier.mkdir()
    Backends(RealDisk()).repository(str(earlier), key_file).check_access()
    earlier.rename(mount)
    target = RepositoryFiles(Backends(RealDisk()), str(mount), b"x", key_file)

    with pytest.raises(RefusedByState):
        copy(months.repository(), target, lambda: 0)
    assert copy(months.repository(), target, lambda: 0, backups_only=True).ok
    assert len(caplog.records) == 1


def test_a_backup_needs_no_permission_for_the_test_of_links(months, tmp_path, monkeypatch):
    """The writer may own only the directories below records/."""
    target = tmp_path / "target"
    target.mkdir()
    real_open = os.open

    def open_unless_denied(path, *arguments, **options):
        if os.path.dirname(path) == f"{target}/records" and not os.path.isdir(path):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", open_unless_denied)
    back_up(months, target)
    assert months.repository(target).find("latest").is_complete
