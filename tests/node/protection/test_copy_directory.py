"""Without `[backup] repo`, the leader checks the directory of its `cp`, once that was a repository.

`archiving(root)` runs a node that copies to root/repo/wal. Each `archive_check` makes it check at once.
"""

import shutil
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from neumann.errors import ArchiveGap
from neumann.node.node import Node
from neumann.node.protection.service import Protection
from tests.support.nodes import config_of, one_node, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration

TIMEOUT_S = 60.0


@asynccontextmanager
async def archiving(root: Path):
    (root / "repo/wal").mkdir(parents=True, exist_ok=True)
    async with one_node(config_of(root, archive_command=f"cp %p {root}/repo/wal/%f")) as node:
        Protection(node).start()
        await write_rows(node, range(3))
        yield node


async def copy_snapshot(node: Node, target: Path) -> None:
    snapshot = await node.snapshot()
    shutil.copytree(Path(node.paths.snapshots, snapshot["id"]), target / snapshot["id"])
    await node.archive_check(TIMEOUT_S)


def delete_log(root: Path) -> None:
    for path in (root / "repo/wal").iterdir():
        path.unlink()


def is_safe(node: Node) -> bool:
    return bool(node.gauges()["cluster_safe"])


@pytest.mark.costly("data loss")
async def test_a_wiped_directory_is_reported_until_it_has_a_new_backup(tmp_path):
    """Bug: the cluster stayed SAFE and `archive-check` passed, although nothing could be restored."""
    snapshots = tmp_path / "repo/snapshots"
    async with archiving(tmp_path) as node:
        await copy_snapshot(node, snapshots)

    # Only the node's note shows what the directory was.
    delete_log(tmp_path)
    shutil.rmtree(snapshots)
    async with archiving(tmp_path) as node:
        await until(lambda: not is_safe(node), "the leader has noticed")
        with pytest.raises(ArchiveGap) as failed:
            await node.archive_check(TIMEOUT_S)
        assert f"neumann-admin backup --repo {tmp_path}/repo" in failed.value.remedy

        await copy_snapshot(node, snapshots)
        assert is_safe(node)


async def test_log_before_the_newest_backup_may_be_pruned(tmp_path):
    async with archiving(tmp_path) as node:
        await node.archive_check(TIMEOUT_S)
        old_files = list((tmp_path / "repo/wal").iterdir())
        await copy_snapshot(node, tmp_path / "repo/snapshots")

        for path in old_files:
            path.unlink()
        await node.archive_check(TIMEOUT_S)

        assert is_safe(node)


async def test_a_spool_without_snapshots_may_be_emptied(tmp_path):
    async with archiving(tmp_path) as node:
        await copy_snapshot(node, tmp_path / "elsewhere")

        delete_log(tmp_path)
        await node.archive_check(TIMEOUT_S)

        assert is_safe(node)
