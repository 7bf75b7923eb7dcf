"""Over real sockets, a leader that is gone is replaced without an election timeout, and a live one stays.

When a follower's connection to the leader closes, it checks whether the leader still responds.
`suspend_election_timeouts` rules out any election that a timeout would cause.
"""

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
        leader = next(member for member in running if leads(member.node))
        followers = [member for member in running if member is not leader]
        suspend_election_timeouts(running)
        for member in running:
            member.node.replica.config = replace(
                member.node.config, raft=RaftConfig(election_timeout_ms=1000)
            )

        # All connections break five times, and the live leader keeps its term.
        term = leader.node.replica.raft.term
        for _ in range(5):
            for member in running:
                for connection in list(member.server.connections):
                    connection.abort()
            index, _ = await leader.node.write(put("a"))
            await until(
                lambda at=index: all(member.node.applied_index >= at for member in followers), "all have it"
            )
        assert {member.node.replica.raft.term for member in running} == {term}

        # The leader fails, and a follower takes over although no timeout ends.
        leader.node.fail(StorageFailed("it ends without handing over"))
        running.remove(leader)
        await leader.stop()
        await until(lambda: any(leads(member.node) for member in followers), "another node leads")
    finally:
        await asyncio.gather(*(member.stop() for member in running))


async def test_a_refused_call_does_not_wait_for_the_next_dial(tmp_path, monkeypatch):
    # Both the delay between two dials and the call's timeout are far longer than the test's limit.
    monkeypatch.setattr(net, "_REDIAL_S", 3600)
    config = config_of(tmp_path)
    caller = net.RealNet()

    try:
        async with asyncio.timeout(60):
            with pytest.raises(Unavailable):
                await caller.call(config.node.listen, "who", [], 3600)
            async with one_node(config):
                assert await caller.call(config.node.listen, "who", [], 3600)
    finally:
        await caller.close()
