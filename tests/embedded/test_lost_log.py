"""A store without a volume starts on a repository whose log is gone, and whose backups are intact."""

import re
import shlex
import shutil

import pytest

import neumann.sync
from neumann.errors import NotFound
from tests.embedded.driving import keys, run_admin_process
from tests.support.repositories import created

pytestmark = pytest.mark.integration


def test_the_remedy_restores_a_backup(tmp_path):
    data, repo = tmp_path / "data", tmp_path / "repo"
    with neumann.sync.open(data, protect=created(repo), restore_if_missing=True) as db:
        db.put("t", "a", 1)
        db.wait_protected()
        backup = db.backup(repo)

    # The data directory and the archived log are lost.
    shutil.rmtree(data)
    for path in repo.glob("wal/*.wal*"):
        path.unlink()
    with pytest.raises(NotFound) as refused:
        neumann.sync.open(data, protect=repo, restore_if_missing=True)

    # The error's remedy has two commands. After them, the store works and is protected again.
    listing, restore = re.findall(r"neumann-admin ([^;]+)", refused.value.remedy)
    assert backup.id in run_admin_process(*shlex.split(listing)).out
    assert run_admin_process(*shlex.split(restore)).code == 0

    with neumann.sync.open(data, protect=repo, restore_if_missing=True) as db:
        db.put("t", "b", 1)
    with neumann.sync.open(tmp_path / "next", protect=repo, restore_if_missing=True) as db:
        assert keys(db) == ["a", "b"]
