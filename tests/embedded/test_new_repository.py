"""A new store and a backup need a repository that was created, apart from that of a trial."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import neumann.sync
from neumann.errors import RefusedByState, Unavailable
from tests.support.apps import node_pid
from tests.support.programs import require
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def volume(tmp_path_factory):
    """A repository with one row, from a release that wrote no mark."""
    root = tmp_path_factory.mktemp("volume")
    with neumann.sync.open(root / "data", protect=created(root / "repo")) as db:
        db.put("t", "k", 1)
    (root / "repo/neumann-repository").unlink()
    return root / "repo"


def count_rows(protect, **settings):
    with neumann.sync.open("data", protect=protect, **settings) as db:
        return db.count("t")


@pytest.mark.parametrize("directory", ["missing", "unused"])
def test_an_empty_store_is_refused_until_the_volume_is_mounted(tmp_path, volume, directory):
    """Bug: a container without its volume served an empty store."""
    repo = tmp_path / "repo"
    if directory == "unused":
        with neumann.sync.open("data") as db:
            assert db.count("t") == 0

    for restores in (True, False):
        with pytest.raises(Unavailable) as refused:
            count_rows(repo, restore_if_missing=restores)
        assert refused.value.remedy.endswith(f"neumann-admin repo-create --repo {repo}")
    assert not repo.exists()

    shutil.copytree(volume, repo)
    assert count_rows(repo, restore_if_missing=True) == 1


@pytest.mark.parametrize("protect", ["mnt", "mnt/repo", "link"])
def test_a_relative_path_that_may_be_a_volume_is_not_created(protect):
    os.mkdir("mnt")
    os.symlink("mnt/repo", "link")

    with pytest.raises(Unavailable):
        count_rows(protect)

    assert not os.listdir("mnt")


def test_a_refused_open_leaves_the_running_node_alone(tmp_path):
    with neumann.sync.open("data", shared=True):
        running = node_pid(tmp_path / "data")
        with pytest.raises(Unavailable):
            count_rows(tmp_path / "repo")
        assert node_pid(tmp_path / "data") == running

        assert count_rows("repo") == 0, "a relative path is created"


@pytest.mark.usefixtures("short_stops")
def test_the_lost_repository_of_a_trial_is_not_created_again():
    with neumann.sync.open("data", protect="repo") as db:
        db.put("t", "k", 1)
    shutil.rmtree("repo")

    with pytest.raises(Unavailable), neumann.sync.open("data", protect="repo", timeout_s=1) as db:
        db.put("t", "k", 2)

    assert not Path("repo").exists()


@pytest.mark.parametrize("key_file", ["", "key"], ids=["clear text", "encrypted"])
def test_a_backup_writes_nothing_into_an_empty_mount_point(key_file):
    """Bug: a nightly backup filled the local disk while its volume was not mounted, and succeeded."""
    neumann.Repository.key_create("key")
    os.mkdir("mnt")

    with neumann.sync.open("data") as db:
        with pytest.raises(RefusedByState):
            db.backup("mnt", encryption_key_file=key_file)
        assert not os.listdir("mnt")

        neumann.Repository("mnt").create()
        db.backup("mnt", encryption_key_file=key_file)
        neumann.Repository("mnt").create()

    assert neumann.Repository("mnt", encryption_key_file=key_file).verify().ok


USES_AN_UNREADABLE_MARK = """
import os, shutil, time
import neumann, neumann.sync

def open_after_creation():
    neumann.Repository("repo").create()
    os.chmod("repo/neumann-repository", 0)
    return neumann.sync.open("data", protect="repo", restore_if_missing=True)

with open_after_creation() as db:
    db.put("t", "first", 1)

shutil.rmtree("repo")
with open_after_creation() as db:
    while not (problems := [problem for problem in db.status().problems if problem.step == "upload"]):
        time.sleep(0.05)
    assert "backup --init" in problems[0].remedy, problems
    db.backup("repo", init=True)
    db.put("t", "second", 2)
"""


def test_a_store_needs_no_access_to_the_mark():
    """Bug: after root's `repo-create` in a world-writable directory, no other user's store started."""
    command = [sys.executable, "-c", USES_AN_UNREADABLE_MARK]
    if os.geteuid() == 0:
        # Without these capabilities, root obeys the mode of a file too.
        require("setpriv")
        dropped = "-dac_override,-dac_read_search"
        command = ["setpriv", f"--bounding-set={dropped}", f"--inh-caps={dropped}", *command]

    subprocess.run(command, check=True, timeout=120)

    shutil.rmtree("data")
    assert count_rows("repo", restore_if_missing=True) == 2
