"""How much disk space a restore needs: only for what it copies. Without that space it is refused before it
begins."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from neumann.backup.archive.targets import parse_target
from neumann.env.disk import RealDisk
from neumann.errors import DiskFull
from neumann.format import names
from tests.backup.restore.restoring import request
from tests.support.histories import SEGMENT_BYTES, Cluster, make_env, rows_in
from tests.support.restores import RestoreOptions, plan_restore, restore

DISK = RealDisk()
LATEST = parse_target(until="latest")


class Room(RealDisk):
    """A disk with this much free space."""

    def __init__(self, free_bytes: int) -> None:
        self.left_bytes = free_bytes

    def free_bytes(self, path: str) -> int:
        return self.left_bytes


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """200 rows that compress well, in a snapshot of the node and of the repository, and one row after it."""
    made = Cluster.fresh(DISK, str(tmp_path), 1)
    for number in range(200):
        made.put(f"k{number}", "x" * 2000)
    made.snapshot(f"{made.archive}-snapshots")
    made.put("z", 1)
    made.seal()
    return made


def table_bytes(cluster: Cluster) -> int:
    tables = [Path(cluster.paths.store, names.table_name(ref.digest)) for ref in cluster.manifest.tables]
    size = sum(path.stat().st_size for path in tables)
    assert 0 < 2 * size < sum(ref.raw_bytes for ref in cluster.manifest.tables)
    return size


def needed_bytes(cluster: Cluster, wanted: RestoreOptions) -> int:
    """What the plan says is needed. That is enough, and with one byte less even a dry run is refused."""
    plan = plan_restore(make_env(DISK), wanted)
    needed = plan.needed_bytes
    assert plan_restore(make_env(Room(needed)), wanted).needed_bytes == needed
    with pytest.raises(DiskFull, match=f"{needed - 1} bytes free and {needed} are needed") as refused:
        plan_restore(make_env(Room(needed - 1)), wanted)
    assert "aside-delete" in refused.value.remedy
    return needed - SEGMENT_BYTES - plan.path.log_bytes


async def test_linked_tables_need_no_disk_space(cluster: Cluster) -> None:
    """Bug: the uncompressed size of all tables had to be free, even of linked ones. A half-full disk could
    not be restored in place, although the dry run had succeeded."""
    wanted = request(LATEST, cluster).replace(snapshot_dir="")
    assert needed_bytes(cluster, wanted) == 0
    env = make_env(Room(table_bytes(cluster) + 2 * SEGMENT_BYTES))
    plan = plan_restore(env, wanted)
    assert plan.path.snapshot.directory.startswith(f"{cluster.root}/")
    await restore(env, plan)
    assert rows_in(DISK, cluster.root) == cluster.rows


def test_copied_tables_need_their_disk_space(cluster: Cluster, tmp_path: Path) -> None:
    size = table_bytes(cluster)
    assert needed_bytes(cluster, request(LATEST, cluster, f"{tmp_path}/r")) == size
    shutil.rmtree(cluster.paths.snapshots)  # so that the snapshot of the repository is chosen
    for manifest in Path(cluster.paths.store).glob("*.manifest"):
        manifest.unlink()
    wanted = request(LATEST, cluster)
    assert needed_bytes(cluster, wanted) == size
    delta = wanted.replace(delta=True)
    assert needed_bytes(cluster, delta) == 0
    (table,) = Path(cluster.paths.store).glob("*.table")
    table.write_bytes(table.read_bytes()[:-1] + b"x")
    assert needed_bytes(cluster, delta) == size, "a corrupt one is copied"
