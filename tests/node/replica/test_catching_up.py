"""A node whose log was cut catches up: situations that random runs rarely meet."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from neumann.config import Config
from neumann.errors import OutcomeUnknown
from neumann.node.node import Node
from neumann.node.replica.responses import FutureSink
from tests.sim.formed import LIMIT_S, formed, put_command, write
from tests.sim.keeping import form
from tests.sim.machine import Machine
from tests.sim.settings import make_config
from tests.sim.world import World

pytestmark = pytest.mark.integration


def _snapshots(world: World) -> int:
    """How many different snapshots are the newest of a machine; 0 until every machine has one."""
    members = [world.replica(machine) for machine in world.machines]
    newest = {m.snapshots.newest for m in members if m is not None}
    return len(newest) if min(index for index, _ in newest) else 0


async def _run(machine: Machine, ask: Callable[[Node], Coroutine[Any, Any, object]]) -> None:
    """Give an operator's command on that machine."""
    process, node = machine.running
    await process.call(ask(node))


def test_a_flush_waits_for_the_log_that_replaced_another() -> None:
    """The durable index was remembered across a truncation. So the flush of a marker among the new frames
    began before they were written, found the log damaged, and the node stopped (R16)."""
    world = World("flush")

    async def script() -> None:
        old = await formed(world)
        world.network.isolate(old.name, (machine.name for machine in world.machines))
        assert old.process is not None
        assert old.node is not None
        never_committed = [put_command(key) for key in range(1000)]
        sink = FutureSink()
        old.process.run(old.node.submit_writes, sink, range(1000), never_committed)
        await world.until(
            lambda: (m := world.replica(old)) is not None and m.raft.role != "leader",
            LIMIT_S,
            "it steps down",
        )
        await world.until(lambda: world.leader() is not None, LIMIT_S, "another leads")
        new = world.leading()
        await write(new, range(20))
        assert new.process is not None
        assert new.node is not None
        await new.process.call(new.node.snapshot())
        assert isinstance(sink.future.exception(), OutcomeUnknown)
        old.pace.slowness = 50
        world.network.heal()
        await world.until(lambda: _snapshots(world) == 1, LIMIT_S, "the same snapshot everywhere")
        world.check_files()

    with world:
        world.loop.run(script())


def test_a_follower_whose_configuration_does_not_name_its_leader() -> None:
    """Bug: a node that was away since before its leader became a member did not ask that leader for a
    snapshot. So it made no progress as long as that leader led, and sent it no client's write."""
    world = World("unnamed", configure=_cut_at_once)

    async def script() -> None:
        await form(world)
        first, later, away = world.machines
        # Voters come in pairs, so `away`, which is alone, comes back as a learner.
        await _run(first, lambda node: node.member_remove(later.name))
        await _run(first, lambda node: node.member_remove(away.name))
        await _run(first, lambda node: node.member_add(away.name, away.address))
        await world.until(lambda: _has_joined(world, away), LIMIT_S, "it is a learner")
        world.crash(away)
        await _run(first, lambda node: node.member_add(later.name, later.address))
        await world.until(lambda: _has_joined(world, later), LIMIT_S, "another, unread of")
        # `later` may not have heard of its removal, so its own configuration is not enough.
        await world.until(lambda: _may_promote(world, first, later), LIMIT_S, "the leader has admitted it")
        # `away` follows at once as a voter. If the promotion came earlier, its outcome was reported as
        # unknown.
        await _run(first, lambda node: node.member_promote(later.name))
        await _run(first, lambda node: node.leader_transfer(later.name))
        await write(later, range(100))
        await _run(later, lambda node: node.snapshot())
        await write(later, range(100))
        await _run(later, lambda node: node.snapshot())

        await world.start(away)
        away.pace.slowness = 20
        await world.until(lambda: _follows(world, away) == later.name, LIMIT_S, "it hears the leader")
        assert not _is_named(world, away, later)
        await write(away, range(1))
        assert not _is_named(world, away, later)
        await world.until(lambda: _is_named(world, away, later), LIMIT_S, "it has read of the leader")
        await world.until(world.is_formed, LIMIT_S, "it is a voter")

    with world:
        world.loop.run(script())


def _cut_at_once(name: str, peers: dict[str, str], random: Random, is_archived: bool) -> Config:
    config = make_config(name, peers, random, is_archived)
    wal = dataclasses.replace(config.wal, retain_entries=0, archive_command="")
    return dataclasses.replace(config, wal=wal)


def _follows(world: World, machine: Machine) -> str:
    member = world.replica(machine)
    return member.raft.leader if member is not None else ""


def _has_joined(world: World, machine: Machine) -> bool:
    """Whether it follows, and knows that it is a member with its present storage."""
    member = world.replica(machine)
    known = member.raft.configuration.member(machine.name) if member is not None else None
    return member is not None and known is not None and known.storage_id == member.identity.storage_id


def _may_promote(world: World, leader: Machine, learner: Machine) -> bool:
    leading = world.replica(leader)
    assert leading is not None
    is_committed = leading.raft.configuration_index <= leading.raft.commit_index
    return is_committed and leading.membership.has_caught_up(learner.name)


def _is_named(world: World, by: Machine, machine: Machine) -> bool:
    """Whether the configuration that `by` has names that machine."""
    member = world.replica(by)
    return member is not None and member.raft.configuration.member(machine.name) is not None


def test_a_follower_that_knows_its_leader_at_an_old_address() -> None:
    """Bug: a node that was away while a member moved asked the old address for that member's snapshot, and
    made no progress as long as that member led."""
    world = World("moved", configure=_cut_at_once)

    async def script() -> None:
        await form(world)
        first, moved, away = world.machines
        await _run(first, lambda node: node.member_remove(away.name))
        await _run(first, lambda node: node.member_add(away.name, away.address, learner=True))
        await world.until(lambda: _has_joined(world, away), LIMIT_S, "it is a learner")
        await asyncio.sleep(1.0)
        world.crash(away)
        await _run(first, lambda node: node.member_remove(moved.name))
        world.crash(moved)
        moved.address = "elsewhere:7878"
        for machine in world.machines:
            own = machine.config.node
            peers = {**own.peers, moved.name: moved.address}
            own = dataclasses.replace(own, listen=machine.address, advertise=machine.address, peers=peers)
            machine.config = dataclasses.replace(machine.config, node=own)
        world.wipe(moved)
        await _run(first, lambda node: node.member_add(moved.name, moved.address))
        await world.start(moved)
        await world.until(lambda: _has_joined(world, moved), LIMIT_S, "it has moved")
        await asyncio.sleep(1.0)
        await _run(first, lambda node: node.member_promote(moved.name))
        await _run(first, lambda node: node.leader_transfer(moved.name))
        for _ in range(2):
            await write(moved, range(100))
            await _run(moved, lambda node: node.snapshot())

        await world.start(away)
        assert world.replica(away).address_of(moved.name) != moved.address
        last = world.leader().raft.last.index
        await world.until(
            lambda: (m := world.replica(away)) is not None and m.raft.last.index >= last,
            LIMIT_S,
            "it has all",
        )

    with world:
        world.loop.run(script())
