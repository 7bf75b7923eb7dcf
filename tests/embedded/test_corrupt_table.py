"""A store without peers finds a corrupt table file during a read."""

import re
import shlex

import pytest

import neumann.sync
from neumann.errors import Corrupt
from tests.embedded.driving import keys, run_admin_process
from tests.support.bits import flip
from tests.support.repositories import created

pytestmark = pytest.mark.integration


def test_the_remedy_restores_every_row_and_keeps_later_writes(tmp_path):
    """Bug: the error advised `rejoin`, which a store without peers refuses."""
    data, repo = tmp_path / "data", created(tmp_path / "repo")
    with neumann.sync.open(data, repo=repo) as db:
        db.put("t", "before", "x" * 10_000)
        db.backup()
    flip(max(data.glob("store/*.table"), key=lambda path: path.stat().st_size), 100)

    # No backup has this row.
    with neumann.sync.open(data, repo=repo) as db:
        db.put("t", "after", 1)
        with pytest.raises(Corrupt) as failure:
            db.get("t", "before")

    [restore] = re.findall(r"neumann-admin ([^;]+)", failure.value.remedy)
    assert run_admin_process(*shlex.split(restore)).code == 0
    with neumann.sync.open(data, repo=repo) as db:
        assert keys(db) == ["after", "before"]
