"""The shortcuts of a cluster with one member, and how that member records its address.

A leader normally confirms its leadership with a round of messages before it serves a read. The only member
needs no such round. It also commits the write of a lone caller immediately, within the call that submits it,
while concurrent writers are queued so that they share a disk sync.

A sink receives the responses of one caller. `Node.start` and `one_node` run a real node in this process.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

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


class Batch(NamedTuple):
    """What became of the writes that were submitted in one turn of the event loop."""

    answered_at_once: int
    disk_syncs: int


QUEUED = Batch(answered_at_once=0, disk_syncs=1)
IMMEDIATE = Batch(answered_at_once=1, disk_syncs=1)


def without_port(config):
    """Return the configuration of a store that does not listen for peers."""
    return replace(config, node=replace(config.node, listen="", advertise="", peers={}))


def reads_at_once(node):
    """Return whether a read completes without waiting. Fails unless all three ways to read agree."""
    sink = FutureSink()
    node.submit_gets(sink, (0,), (ROW,), stale=False)
    futures = (sink.future, node.replica.reader.barrier())

    results = {future.done() for future in futures}
    results.add(read_now(node.replica, ROW) is not COLD)
    (is_done,) = results

    for future in futures:
        future.cancel()
    return is_done


async def test_reads_need_no_round_but_let_other_tasks_run(tmp_path):
    async with one_node(config_of(tmp_path)) as node, asyncio.TaskGroup() as group:
        assert reads_at_once(node)

        for stale in (False, True):
            other_task = group.create_task(asyncio.sleep(0))
            for _ in range(100):
                await node.get("t", "a", stale)
            assert other_task.done()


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

        # Propose the removal of one of the two voters. Until it is applied, reads need a round.
        change = replica.raft.configuration.without(removed)
        index = replica.proposer.propose_now(change)
        assert replica.leads
        assert not reads_at_once(node)

        # Afterwards, only a leader that remains as the sole member reads without one.
        replica.pump()
        await until(lambda: replica.applier.applied_index >= index, "the removal is applied")
        assert reads_at_once(node) == (removed == "n2")
    finally:
        for running in (first, second):
            with suppress(NeumannError):
                await running.stop()


@pytest.fixture
async def submit(tmp_path, monkeypatch):
    """A function that submits writes to a node with a fast disk, and returns a `Batch`."""
    monkeypatch.setattr(io_thread, "_FAST_S", 60.0)
    config = without_port(config_of(tmp_path))
    node = await Node.start(config, real_env(), bootstrap=True)
    try:
        for _ in range(30):  # The node first has to measure that its disk is fast.
            await node.write(put("a"))
        await until(lambda: node.replica.snapshots.published is not None, "the first snapshot is made")
        await node.write(put("a", bytes(40_000)))  # The log then reserves space for all later writes.

        async def submit(*sinks, count=1):
            """Submit `count` writes for each sink in one turn of the loop, and wait for all responses."""

            def count_answers():
                return sum(sink.answers["ok"] for sink in set(sinks))

            await until(lambda: node.replica.durability.can_write_now(100), "it is idle")
            sync_histogram = node.replica.metrics.fsync_seconds.buckets
            answers_before = count_answers()
            syncs_before = sum(sync_histogram)

            for sink in sinks:
                node.submit_writes(sink, range(count), [put("a")] * count)
            answered_at_once = count_answers() - answers_before

            await until(lambda: count_answers() == answers_before + count * len(sinks), "all are answered")
            return Batch(answered_at_once, disk_syncs=sum(sync_histogram) - syncs_before)

        await submit(CountingSink(), count=2)  # It ends the run of lone writes.
        yield submit
    finally:
        await node.stop()


async def test_only_a_lone_writer_is_answered_at_once(submit):
    writers = [CountingSink() for _ in range(4)]
    lone_writer = writers[0]

    # Concurrent writers are queued, and share one sync.
    assert await submit(*writers) == QUEUED
    assert await submit(*writers) == QUEUED

    # A writer gets the shortcut from its second lone write on.
    assert await submit(lone_writer) == QUEUED
    assert await submit(lone_writer) == IMMEDIATE

    # It loses the shortcut when it submits several writes together.
    assert await submit(lone_writer, count=8) == QUEUED
    assert await submit(lone_writer) == QUEUED


@pytest.mark.integration
@pytest.mark.parametrize("turns", range(32, 36))
@pytest.mark.parametrize("count", [2, 4])
async def test_writers_that_take_turns_are_answered_at_once_until_they_come_together(submit, count, turns):
    writers = [CountingSink() for _ in range(count)]

    # The shortcut starts after 16 lone writes. Even then 2 of every 16 are queued, to detect concurrency.
    batches = [await submit(writers[turn % count]) for turn in range(turns)]
    answered_at_once = [batch.answered_at_once for batch in batches]
    assert not any(answered_at_once[:16])
    assert sum(answered_at_once[-16:]) == 16 - 2

    # Once the writers submit together, they soon share a sync again.
    concurrent_batches = [await submit(*writers) for _ in range(12)]
    assert concurrent_batches[-3:] == [QUEUED] * 3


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
    """Bug: a node that joined before the leader's next tick left it without an address forever."""
    config, joining = configs_of(tmp_path, 2)
    await (await Node.start(without_port(config), real_env(), bootstrap=True)).stop()

    # Restart with a port, and add n2 at the earliest possible moment.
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
    """Bug: the store stayed in the configuration without an address, and refused to start with a port."""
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
    """Bug: the only member kept its first address, at which no new member could reach it."""
    async with one_node(config_of(tmp_path)):
        pass

    moved = config_of(tmp_path)  # Each call chooses a new port.
    async with one_node(moved) as node:
        await until(lambda: node.replica.raft.configuration.member("n1").address == moved.node.advertise)
