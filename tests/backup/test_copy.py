"""A copy succeeds only if the target can restore what the source can."""

from __future__ import annotations

import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.errors import BadInput, WrongHistory
from tests.backup.months import Months, files_in


def backed_up(tmp_path, name, *keys):
    """The repository of the store `name`, with one more backup for each key."""
    (tmp_path / name).mkdir(exist_ok=True)
    with neumann.sync.open(tmp_path / f"data-{name}") as db:
        for key in keys:
            db.put("t", key, name)
            db.backup(tmp_path / name)
    return Repository(tmp_path / name)


@pytest.fixture
def offsite(tmp_path):
    (tmp_path / "offsite").mkdir()
    return tmp_path / "offsite"


def test_another_cluster_with_the_same_backup_id_is_refused(tmp_path, offsite):
    first, second = backed_up(tmp_path, "a", "k"), backed_up(tmp_path, "b", "k")
    assert first.copy_to(offsite).newest_backup == second.list().backups[0].id
    before = files_in(offsite)
    with pytest.raises(WrongHistory):
        second.copy_to(offsite)
    assert files_in(offsite) == before and Repository(offsite).verify().ok


def test_a_disk_copy_with_another_backup_under_the_same_id_is_refused(tmp_path, offsite):
    backed_up(tmp_path, "a")
    shutil.copytree(tmp_path / "data-a", tmp_path / "data-b", symlinks=True)
    first, second = backed_up(tmp_path, "a", "k"), backed_up(tmp_path, "b", "k")
    assert first.copy_to(offsite).newest_backup == second.list().backups[0].id
    with pytest.raises(WrongHistory):
        second.copy_to(offsite)


def test_the_log_of_another_cluster_refuses_backups(tmp_path):
    months = Months(tmp_path / "cluster")
    months.pass_days(1, every=2)
    before = files_in(months.path)
    with pytest.raises(WrongHistory):
        backed_up(tmp_path, "a", "k").copy_to(months.path)
    assert files_in(months.path) == before


def test_a_link_to_the_source_is_not_a_copy(tmp_path):
    source = backed_up(tmp_path, "a", "k")
    (tmp_path / "link").symlink_to("a")
    with pytest.raises(BadInput):
        source.copy_to(tmp_path / "link")
    assert not source.list().copies
