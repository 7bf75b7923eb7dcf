"""`aside-return` puts back the state of a data directory that a restore has moved to `aside/`.

`admin(*words)` runs `neumann-admin`. `Cluster` writes the log files of one node without running it, and
`servers.Cluster` runs three real servers.
"""

import shutil
from pathlib import Path

import pytest

from neumann.backup.archive.targets import LATEST, parse_target
from neumann.backup.data_directory import swap
from neumann.errors import InUse
from tests.backup.archive.restored import restored, timeline_number
from tests.backup.restore.restoring import DISK, recover, restore_options, run_restore
from tests.support import cluster as servers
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

    # Restore to entry 2, and write on the new timeline.
    restored_cluster = restored(cluster, 2)
    (aside,) = swap.list_aside(DISK, cluster.root)

    # Return the old state.
    ended = admin("aside-return", aside.id, "--data-dir", cluster.root, "--yes")
    assert ended.code == 0, ended.err
    assert "this is the state that the restore of 2023-11-14T23:13:20.000Z left" in ended.err
    assert rows_in(DISK, cluster.root) == before

    # It continues on a third timeline, which a restore of `latest` follows.
    returned = Cluster.restored(cluster, cluster.root, before)
    assert timeline_number(returned) > timeline_number(restored_cluster)
    returned.seal()
    assert recover(LATEST, cluster, f"{tmp_path}/r") == before


def test_a_restore_that_was_never_started_is_undone_as_if_it_had_not_been(
    admin: Admin, tmp_path: Path
) -> None:
    """The other nodes are still on the old timeline, so this node needs its old vote file."""
    cluster = Cluster.fresh(DISK, str(tmp_path), 1)
    cluster.put("a", 1)
    cluster.seal()
    vote = Path(cluster.paths.vote).read_bytes()

    run_restore(restore_options(parse_target(until_index=1), cluster))
    (aside,) = swap.list_aside(DISK, cluster.root)

    assert admin("aside-return", aside.id, "--data-dir", cluster.root, "--yes").code == 0
    assert Path(cluster.paths.vote).read_bytes() == vote


def restore_first_member(cluster: servers.Cluster) -> str:
    """Form the cluster, and let n1 write on a new timeline. Stop all, and return the id of n1's old state."""
    n1 = cluster["n1"]
    cluster.start("--bootstrap")
    cluster.wait_voters(3)
    cluster.stop()

    n1.must_admin("init-cluster", "--bootstrap", "--new-timeline")
    n1.start()
    cluster.wait_serving()
    n1.must_request("PUT", "/kv/t/new", 1)
    n1.stop()
    (aside,) = swap.list_aside(DISK, str(n1.data))
    return aside.id


@pytest.mark.costly("data loss")
def test_without_a_configuration_it_is_refused_beside_serving_members(admin: Admin, tmp_path: Path) -> None:
    """Bug: it asked no member, and began a timeline beside the serving majority."""
    with servers.Cluster(tmp_path, is_closed=False) as cluster:
        n1, n2, n3 = cluster.members
        command = "aside-return", restore_first_member(cluster), "--yes", "--data-dir"
        vote = (n1.data / "raft/vote").read_bytes()

        # Only the old state records n2 and n3, which serve the old timeline.
        n2.start()
        n3.start()
        cluster.wait_serving()
        assert admin(*command, n1.data).code == InUse.exit_code
        assert (n1.data / "raft/vote").read_bytes() == vote

        # Once n1 runs in another directory, the cluster does not depend on a copy.
        copy = shutil.copytree(n1.data, tmp_path / "copy")
        original = n1.data.rename(tmp_path / "original")
        cluster.start()
        assert admin(*command, copy).code == 0

    assert admin(*command, original).code == 0, "all members are stopped"


@pytest.mark.release("procedures")
def test_without_a_configuration_a_member_that_requires_tls_blocks(admin: Admin, tmp_path: Path) -> None:
    with servers.Cluster(tmp_path, is_closed=True) as cluster:
        n1, n2, _ = cluster.members
        aside_id = restore_first_member(cluster)
        n2.start()
        n2.wait_live()

        command = "aside-return", aside_id, "--yes", "--data-dir", n1.data
        refused = admin(*command)

    assert refused.code == InUse.exit_code
    assert f"n2 at {n2.address}" in refused.err
    assert admin(*command).code == 0, "all members are stopped"
