"""The advice for a data directory that denies access is safe to paste, and works."""

import os
import re
import subprocess
import tempfile
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest

from neumann.env.owner import ownership_remedy

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

USER, SERVICE = 4242, 4343


@pytest.fixture(autouse=True)
def public_working_directory():
    """Work in a directory that other users can enter, unlike tmp_path."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, chdir(directory):
        os.chmod(directory, 0o755)
        yield


@contextmanager
def as_user():
    os.seteuid(USER)
    try:
        yield
    finally:
        os.seteuid(0)


def remedy_for(root):
    with as_user():
        return ownership_remedy(os.path.abspath(root))


def paste(remedy):
    for command in re.findall(r"run as root: ([^;]*)", remedy):
        subprocess.run(command, shell=True, check=True)


@pytest.mark.parametrize("mode", [None, 0o755, 0o700], ids=["missing", "readable", "private"])
def test_the_command_lets_the_user_write(mode):
    """Bug: the chown failed for a directory that the user could not create."""
    if mode is not None:
        Path("my data/raft").mkdir(parents=True)
        Path("my data").chmod(mode)

    paste(remedy_for("my data"))

    with as_user():
        Path("my data/raft/wal").mkdir(parents=True)


def test_the_files_of_other_programs_keep_their_owners():
    """Bug: with /var/lib as data_dir, the advice was a recursive chown of that."""
    Path("lib/postgresql").mkdir(parents=True)

    paste(remedy_for("lib"))

    assert Path("lib/postgresql").stat().st_uid == 0


def test_a_store_behind_a_private_parent_keeps_its_owner():
    Path("home/data").mkdir(parents=True)
    os.chown("home/data", SERVICE, SERVICE)
    Path("home").chmod(0o700)

    paste(remedy_for("home/data"))

    assert Path("home/data").stat().st_uid == SERVICE


def test_the_owner_of_a_store_on_a_volume_of_root_is_named_before_any_command():
    Path("volume/raft").mkdir(parents=True)
    os.chown("volume/raft", SERVICE, SERVICE)

    assert str(SERVICE) in remedy_for("volume").partition("chown")[0]
