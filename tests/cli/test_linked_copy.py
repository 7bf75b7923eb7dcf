"""Nothing is deleted in a copy of a repository that shares a linked directory with its original."""

import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.errors import Corrupt, RefusedByState
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture
def original(tmp_path):
    """A repository with the backups "first" and "second", and a wal/, of a store without `protect`."""
    path = created(tmp_path / "original")
    (path / "wal").mkdir()
    with neumann.sync.open(tmp_path / "data") as db:
        for name in ("first", "second"):
            db.put("t", name, 1)
            db.backup(path, name=name)
    return path


@pytest.mark.parametrize("folder", ["wal", "snapshots"])
def test_a_copy_that_has_kept_a_link_is_refused(admin, original, tmp_path, folder):
    """Bug: `expire` in a copy by `cp -a` deleted the log of the original."""
    (original / folder).symlink_to((original / folder).rename(tmp_path / "second disk"))
    copy = shutil.copytree(original, tmp_path / "copy", symlinks=True)

    assert admin("expire", "--confirm", "--repo", copy).code == RefusedByState.exit_code
    with pytest.raises(RefusedByState):
        Repository(copy).delete("first", force=True)
    assert len(Repository(original).list().backups) == 2

    # The original is accepted under any name, and so is a copy that has followed the link.
    (tmp_path / "alias").symlink_to(original)
    whole_copy = shutil.copytree(original, tmp_path / "whole copy")
    for path in (original, tmp_path / "alias", whole_copy):
        assert Repository(path).expire(confirm=True).confirmed
    assert Repository(original.rename(tmp_path / "moved")).expire(confirm=True).confirmed


def test_a_corrupt_record_of_the_location_stops_deletion_only_behind_a_link(original, tmp_path):
    """Bug: the copy then counted as an original, and deleted the backups of the real one."""
    (original / "snapshots").symlink_to((original / "snapshots").rename(tmp_path / "second disk"))
    (original / "records/cluster/info.json").write_bytes(b"{garbage")
    copy = shutil.copytree(original, tmp_path / "copy", symlinks=True)
    whole_copy = shutil.copytree(original, tmp_path / "whole copy")

    with pytest.raises(Corrupt):
        Repository(copy).delete("first", force=True)
    assert len(Repository(original).list().backups) == 2

    # A copy without a link needs no record, and the original is accepted once the record is deleted.
    (original / "records/cluster/info.json").unlink()
    for path in (whole_copy, original):
        Repository(path).delete("first", force=True)
        assert len(Repository(path).list().backups) == 1


def test_behind_a_link_the_advice_for_a_corrupt_configuration_keeps_its_limits(original, tmp_path):
    """Bug: it advised only to delete the record, after which `expire` applied the default limits."""
    (original / "snapshots").symlink_to((original / "snapshots").rename(tmp_path / "second disk"))
    (original / "records/cluster/config.json").write_bytes(b"{garbage")

    with pytest.raises(Corrupt) as refusal:
        Repository(original).expire(confirm=True)
    with pytest.raises(Corrupt) as dry_run:
        Repository(original).expire()

    assert dry_run.value.remedy in refusal.value.remedy
