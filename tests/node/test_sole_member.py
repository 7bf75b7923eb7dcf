"""The only member reads without a round, and commits the writes of a lone caller at once."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from neumann.env import io_thread
from neumann.errors import NeumannError, RefusedByState, Unavailable
from neumann.format.command import row_key
from neumann.node.direct import read_now
from neumann.node.node import Node
from neumann.node.replica.responses import FutureSink
from neumann.runtime import real_env
from neumann.storage.store.store import COLD
from tests.node.counting import CountingSink
from tests.support.nodes import config_of, configs_of, leads, one_node, put, start
from tests.support.polling import until

ROW = row_key("t", "a")


def without_port(config):
    return replace(config, node=replace(config.node, listen="", advertise="", peers={}))


def reads_at_once(node):
    sink = FutureSink()
    node.submit_gets(sink, (0,), (ROW,), stale=False)
    futures = (sink.future, node.replica.reader.barrier())
    (is_done,) = {future.done() for future in futures} | {read_now(node.replica, ROW) is not COLD}
    for future in futures:
        future.cancel()
    return is_done


async def test_reads_need_no_round_but_let_other_tasks_run(tmp_path):
    async with one_node(config_of(tmp_path)) as node, asyncio.TaskGroup() as group:
        assert reads_at_once(node)
        for stale in (False, True):
            turn = group.create_task(asyncio.sleep(0))
            for _ in range(100):
                await node.get("t", "a", stale)
            assert turn.done()


@pytest.mark.parametrize("removed", ["n1", "n2"])
async def test_a_removal_that_is_not_applied_does_not_end_read_rounds(tmp_path, removed):
    """Bug: a leader that had removed itself read without a round, while the other node could lead alone."""
    configs = [replace(c, raft=replace(c.raft, election_timeout_ms=600)) for c in configs_of(tmp_path, 2)]
    first, second = [await start(config) for config in configs]
    node = first.node
    try:
        await until(lambda: leads(node) and node.replica.membership.has_caught_up("n2"), "n2 has joined")
        await node.member_promote("n2")
        replica = node.replica
        assert not reads_at_once(node)
        change = replica.raft.configuration.without(removed)
        index = replica.proposer.propose_now(change)
        assert replica.leads
        assert not reads_at_once(node)
        replica.pump()
        await until(lambda: replica.applier.applied_index >= index, "the removal is applied")
        assert reads_at_once(node) == (removed == "n2")
    finally:
        for one in (first, second):
            with suppress(NeumannError):
                await one.stop()


@pytest.fixture
async def at_once(tmp_path, monkeypatch):
    """Submits the writes of several callers in one turn of the loop, to a node with a fast disk."""
    monkeypatch.setattr(io_thread, "_FAST_S", 60.0)
    config = without_port(config_of(tmp_path))
    node = await Node.start(config, real_env(), bootstrap=True)
    try:
        for _ in range(30):  # the disk has to prove fast
            await node.write(put("a"))
        await until(lambda: node.replica.snapshots.published is not None, "the first snapshot is made")
        await node.write(put("a", bytes(40_000)))  # The log then reserves space for all later writes.

        async def at_once(*sinks, count=1):
            """How many of these writes were answered before the loop turned, and the syncs of all."""
            await until(lambda: node.replica.durability.can_write_now(100), "it is idle")
            buckets = node.replica.metrics.fsync_seconds.buckets
            before, syncs = sum(s.answers["ok"] for s in {*sinks}), sum(buckets)
            for sink in sinks:
                node.submit_writes(sink, range(count), [put("a")] * count)
            early = sum(s.answers["ok"] for s in {*sinks}) - before
            total = before + count * len(sinks)
            await until(lambda: sum(s.answers["ok"] for s in {*sinks}) == total, "all are answered")
            return early, sum(buckets) - syncs

        await at_once(CountingSink(), count=2)  # It ends the run of lone writes.
        yield at_once
    finally:
        await node.stop()


async def test_only_a_lone_writer_is_answered_at_once(at_once):
    writers = [CountingSink() for _ in range(4)]
    assert [await at_once(*writers) for _ in range(2)] == [(0, 1), (0, 1)]
    assert [await at_once(writers[0]) for _ in range(2)] == [(0, 1), (1, 1)]
    assert await at_once(writers[0], count=8) == (0, 1)
    assert await at_once(writers[0]) == (0, 1)


@pytest.mark.integration
@pytest.mark.parametrize("turns", range(32, 36))
@pytest.mark.parametrize("count", [2, 4])
async def test_writers_that_take_turns_are_answered_at_once_until_they_come_together(at_once, count, turns):
    writers = [CountingSink() for _ in range(count)]
    early = [(await at_once(writers[turn % count]))[0] for turn in range(turns)]
    assert not any(early[:16])
    assert sum(early[-16:]) == 14
    together = [await at_once(*writers) for _ in range(12)]
    assert together[-3:] == [(0, 1)] * 3


async def test_peers_give_the_address_of_a_member_that_had_no_port(tmp_path):
    """Bug: a node that joined from a snapshot of the time without a port could not fetch a later one."""
    config = without_port(config_of(tmp_path))
    node = await Node.start(config, real_env(), bootstrap=True)
    try:
        await until(lambda: leads(node), "it leads")
        replica = node.replica
        replica.config = replace(config, node=replace(config.node, peers={"n1": "127.0.0.1:1"}))
        assert replica.raft.configuration.member("n1").address == ""
        assert replica.address_of("n1") == "127.0.0.1:1"
    finally:
        await node.stop()


@pytest.mark.parametrize("how", ["announce", "member_add"])
async def test_a_store_records_its_new_port_before_it_adds_a_member(tmp_path, how):
    """Bug: a node that joined before the leader's next tick left it without an address for ever."""
    config, joining = configs_of(tmp_path, 2)
    await (await Node.start(without_port(config), real_env(), bootstrap=True)).stop()
    node = await Node.start(config, real_env(), bootstrap=True)
    try:
        async with asyncio.timeout(30):
            while node.replica is None or len(node.replica.raft.configuration.members) < 2:
                await asyncio.sleep(0)
                with suppress(Unavailable):
                    if leads(node) and how == "announce":
                        await node.call("announce", ("n2", bytes(16), joining.node.advertise))
                    elif leads(node):
                        await node.member_add("n2", joining.node.advertise)
        assert node.replica.raft.configuration.member("n1").address == config.node.advertise
    finally:
        await node.stop()


async def test_a_store_without_a_port_adds_no_member(tmp_path):
    """Bug: it stayed in the configuration without an address, and refused to start with a port."""
    config = without_port(config_of(tmp_path))
    node = await Node.start(config, real_env(), bootstrap=True)
    try:
        await until(lambda: leads(node), "it leads")
        with pytest.raises(RefusedByState) as refused:
            await node.member_add("n2", "127.0.0.1:1")
        assert refused.value.detail["reason"] == "no_address"
        assert len(node.replica.raft.configuration.members) == 1
    finally:
        await node.stop()


async def test_it_records_a_new_address_without_peers(tmp_path):
    """Bug: it kept its first address, at which no new member reached it."""
    async with one_node(config_of(tmp_path)):
        pass
    moved = config_of(tmp_path)
    async with one_node(moved) as node:
        await until(lambda: node.replica.raft.configuration.member("n1").address == moved.node.advertise)
