"""Over real sockets: a leader that is gone is replaced without an election timeout, and a live one stays."""

import asyncio
from dataclasses import replace

import pytest

from neumann.config import RaftConfig
from neumann.env import net
from neumann.errors import StorageFailed, Unavailable
from tests.support.nodes import (
    config_of,
    configs_of,
    is_formed,
    leads,
    one_node,
    put,
    start,
    suspend_election_timeouts,
)
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_closed_connections_start_an_election_only_if_the_leader_is_gone(tmp_path):
    running = [await start(config) for config in configs_of(tmp_path, 3)]
    try:
        await until(lambda: is_formed(running), "one leads")
        old = next(one for one in running if leads(one.node))
        others = [one for one in running if one is not old]
        suspend_election_timeouts(running)
        for one in running:
            one.node.replica.config = replace(one.node.config, raft=RaftConfig(election_timeout_ms=1000))
        term = old.node.replica.raft.term
        for _ in range(5):
            for one in running:
                for connection in list(one.server.connections):
                    connection.abort()
            index, _ = await old.node.write(put("a"))
            await until(lambda at=index: all(one.node.applied_index >= at for one in others), "all have it")
        assert {one.node.replica.raft.term for one in running} == {term}

        old.node.fail(StorageFailed("it ends without handing over"))
        running.remove(old)
        await old.stop()
        await until(lambda: any(leads(one.node) for one in others), "another node leads")
    finally:
        await asyncio.gather(*(one.stop() for one in running))


async def test_a_refused_call_does_not_wait_for_the_next_dial(tmp_path, monkeypatch):
    monkeypatch.setattr(net, "_REDIAL_S", 3600)
    config, caller = config_of(tmp_path), net.RealNet()
    try:
        async with asyncio.timeout(60):
            with pytest.raises(Unavailable):
                await caller.call(config.node.listen, "who", [], 3600)
            async with one_node(config):
                assert await caller.call(config.node.listen, "who", [], 3600)
    finally:
        await caller.close()
