"""A backup that was copied over the state of a member.

The node served the newest rows, as if there had been no copy. Now it serves nothing, and names the command
for each way on.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.runtime import real_env
from tests.support.nodes import config_of, keys_of, one_node, start, write_rows

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("takes_backup", [True, False])
async def test_both_ways_on(tmp_path: Path, *, takes_backup: bool) -> None:
    config = config_of(tmp_path)
    data, backup = Path(config.node.data_dir), tmp_path / "backup"
    async with one_node(config) as node:
        await write_rows(node, range(10))
        await node.snapshot()
        # After a snapshot, this thread still deletes and replaces files in store/.
        await node.replica.io_threads.io.run(lambda: shutil.copytree(data / "store", backup / "store"))
        shutil.copytree(data / "raft/snapshots", backup / "raft/snapshots", symlinks=True)
        await write_rows(node, range(10, 30))
    shutil.rmtree(data / "raft/snapshots")
    shutil.copytree(backup, data, symlinks=True, dirs_exist_ok=True)
    waiting = await start(config)
    serves, reason, remedy = waiting.node.serving()
    await waiting.stop()
    assert not serves
    assert "copied over" in reason
    first, second = re.findall(r"neumann-admin (init-cluster [-a-z0-9 ]+) takes", remedy)
    assert first.startswith(second + " --snapshot ")
    snapshot_id = first.rpartition(" ")[2] if takes_backup else ""
    env, own = real_env(), config.node
    request = InitRequest(own.data_dir, own.id, own.advertise, snapshot_id=snapshot_id, new_timeline=True)
    await init_cluster(env, request)
    await env.net.close()
    await env.jobs.close()
    async with one_node(config) as node:
        assert len(await keys_of(node)) == (10 if takes_backup else 30)


async def test_a_complete_copy_and_a_corrupt_pair_are_not_a_backup(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    data = Path(config.node.data_dir)
    async with one_node(config) as node:
        await write_rows(node, range(10))
        await node.snapshot()
    shutil.copytree(data, tmp_path / "copy", symlinks=True)
    async with one_node(config) as node:
        await write_rows(node, range(10, 20))
    shutil.rmtree(data)
    (tmp_path / "copy").rename(data)
    pair = bytearray((data / "store/pair").read_bytes())
    pair[3] = ord("0") if pair[3] != ord("0") else ord("1")
    (data / "store/pair").write_bytes(pair)
    async with one_node(config) as node:
        assert len(await keys_of(node)) == 10
