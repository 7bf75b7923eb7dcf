"""A write-ahead log without any other files still counts as data when a cluster is created.

Bug: an empty cluster formed beside a peer that had only a log, which joined and set the log aside.
"""

import shutil

import pytest

from neumann.backup.restore.init_cluster import InitRequest, init_cluster
from neumann.errors import RefusedByState
from neumann.format.names import Paths
from neumann.node.node import Node
from neumann.runtime import real_env
from neumann.server import rpc
from tests.support.nodes import Running, config_of, configs_of, one_node, start, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_no_empty_cluster_is_created_beside_a_peer_with_only_a_log(tmp_path):
    # n2 runs on a directory with only the log of an old cluster.
    empty, survivor = configs_of(tmp_path, 2)
    old = config_of(tmp_path / "old", "n2")
    async with one_node(old) as node:
        await write_rows(node, range(3))
    shutil.copytree(Paths(old.node.data_dir).wal, Paths(survivor.node.data_dir).wal)

    node = await Node.start(survivor, real_env(), bootstrap=False)
    running = [Running(node, await rpc.serve(node, survivor.node.listen))]
    env = real_env()
    try:
        # `init-cluster` on the empty n1 is refused.
        request = InitRequest(
            empty.node.data_dir, "n1", empty.node.listen, peers={"n2": survivor.node.listen}
        )
        with pytest.raises(RefusedByState):
            await init_cluster(env, request)

        # With --bootstrap, n1 creates no cluster either, and its remedy names the directory of n2.
        running.append(await start(empty))
        host = running[-1].node.host
        await until(lambda: host.replica or survivor.node.data_dir in host.decision.remedy, "a decision")
        assert host.replica is None
    finally:
        await env.net.close()
        for server in running:
            await server.stop()
