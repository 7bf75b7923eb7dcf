"""An outdated DNS record leads from the leader's name to a node with the same id in another cluster."""

import asyncio

import pytest

from neumann.config import split_address
from neumann.errors import Unavailable
from tests.support.nodes import cluster, config_of, keys_of, leads, one_node, put, suspend_election_timeouts
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_nothing_is_forwarded_to_another_cluster(tmp_path, monkeypatch):
    loop = asyncio.get_running_loop()
    real_getaddrinfo = loop.getaddrinfo
    stale = {}  # (host, port) -> what it wrongly resolves to

    def getaddrinfo(*name, **options):
        return real_getaddrinfo(*stale.get(name, name), **options)

    monkeypatch.setattr(loop, "getaddrinfo", getaddrinfo)
    async with cluster(tmp_path / "own") as running:
        suspend_election_timeouts(running)
        follower, _, leader = sorted((member.node for member in running), key=leads)
        node_id = leader.config.node.id
        host, port = split_address(leader.config.node.listen)
        await follower.write(put("before"))

        # The follower has to reconnect, and reaches the leader's namesake, which must not get the write.
        other = config_of(tmp_path / "other", node_id, {node_id: f"127.0.0.2:{port}"})
        async with one_node(other) as namesake:
            stale[host, port] = "127.0.0.2", port
            await follower.env.net.close()
            with pytest.raises(Unavailable):
                await follower.write(put("stale"))
            assert await keys_of(namesake) == []
            await until(lambda: not follower.serving()[0], "it reports that it cannot serve")

            # Once the record is corrected, writes reach the real leader.
            stale.clear()
            await follower.write(put("corrected"))
            assert await keys_of(leader) == ["before", "corrected"]
