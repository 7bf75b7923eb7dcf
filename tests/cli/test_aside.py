"""aside-return: a state that a restore has set aside, put back."""

from __future__ import annotations

from pathlib import Path

import pytest

from neumann.backup.archive.targets import LATEST, parse_target
from neumann.backup.restore import swap
from tests.backup.archive.restored import number_of, restored
from tests.backup.restore.restoring import DISK, recover, request, run_restore
from tests.support.cli import Admin
from tests.support.histories import Cluster, rows_in

pytestmark = pytest.mark.integration


def test_a_state_that_a_restore_has_left_returns_as_a_new_timeline(admin: Admin, tmp_path: Path) -> None:
    """Bug: it came back on its old timeline, which the archive and the other nodes had left."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    for number in range(6):
        cluster.put(f"k{number}", number)
    cluster.seal()
    before = dict(cluster.rows)
    child = restored(cluster, 2)
    (left,) = swap.list_aside(DISK, cluster.root)
    ended = admin("aside-return", left.id, "--data-dir", cluster.root, "--yes")
    assert ended.code == 0, ended.err
    assert "this is the state that the restore of 2023-11-14T23:13:20.000Z left" in ended.err
    assert rows_in(DISK, cluster.root) == before
    again = Cluster.restored(cluster, cluster.root, before)
    assert number_of(again) > number_of(child)
    again.seal()
    assert recover(LATEST, cluster, f"{tmp_path}/r") == before


def test_a_restore_that_was_never_started_is_undone_as_if_it_had_not_been(
    admin: Admin, tmp_path: Path
) -> None:
    """The other nodes still have the old timeline, and this one has its vote there."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    cluster.put("a", 1)
    cluster.seal()
    vote = Path(cluster.paths.vote).read_bytes()
    run_restore(request(parse_target(until_index=1), cluster))
    (left,) = swap.list_aside(DISK, cluster.root)
    assert admin("aside-return", left.id, "--data-dir", cluster.root, "--yes").code == 0
    assert Path(cluster.paths.vote).read_bytes() == vote
