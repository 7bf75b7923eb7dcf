"""A store without peers finds a corrupt table file during a read or a check."""

import re
import shlex
from pathlib import Path

import pytest

import neumann.sync
from neumann.errors import Corrupt
from tests.embedded.driving import keys, run_admin_process
from tests.support.bits import flip
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture
def repo(tmp_path: Path) -> Path:
    return created(tmp_path / "repo")


@pytest.fixture
def data(tmp_path: Path, repo: Path) -> Path:
    """Provide a closed store. The row `before` is in a corrupt table file, and `after` is in no backup."""
    data = tmp_path / "data"
    with neumann.sync.open(data, repo=repo) as db:
        db.put("t", "before", "x" * 10_000)
        db.backup()
    flip(max(data.glob("store/*.table"), key=lambda path: path.stat().st_size), 100)

    with neumann.sync.open(data, repo=repo) as db:
        db.put("t", "after", 1)
    return data


def test_the_remedy_of_a_read_restores_every_row(data, repo):
    """Bug: the error advised `rejoin`, which a store without peers refuses."""
    with neumann.sync.open(data, repo=repo) as db, pytest.raises(Corrupt) as failure:
        db.get("t", "before")

    [restore] = re.findall(r"neumann-admin (restore [^;]+)", failure.value.remedy)
    assert run_admin_process(*shlex.split(restore)).code == 0
    with neumann.sync.open(data, repo=repo) as db:
        assert keys(db) == ["after", "before"]


def test_the_remedy_of_a_check_restores_every_row(data, repo):
    """Bug: its restore left out the writes that only the store's own log had."""
    checked = run_admin_process("verify-checksums", "--data-dir", data)
    assert checked.code == Corrupt.exit_code

    [restore] = re.findall(r"neumann-admin (restore [^;\n]+)", checked.out)
    assert run_admin_process(*shlex.split(restore), "--repo", repo).code == 0
    with neumann.sync.open(data, repo=repo) as db:
        assert keys(db) == ["after", "before"]
