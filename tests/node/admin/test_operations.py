"""The answers to an operator when some machines are slower than others."""

from __future__ import annotations

import asyncio

import pytest

from neumann.errors import OutcomeUnknown, Paused, StorageFailed
from neumann.format import names
from neumann.format.command import encode_put, pack_value
from neumann.format.times import time_text
from neumann.storage.snapshot.publish import open_published
from tests.sim.keeping import form, keep_all_up, watch
from tests.sim.world import World

pytestmark = pytest.mark.integration

LIMIT_S = 20.0


def test_a_snapshot_reports_its_own_time() -> None:
    """While the leader waited for a majority, it made the next snapshot, and reported that one's time."""
    world = World("time")

    async def script() -> None:
        leading = await form(world)
        process, node = leading.running
        for machine in world.machines:
            machine.pace.slowness = 1 if machine is leading else 100
        first = process.spawn(node.snapshot())
        await asyncio.sleep(0.05)
        for one in (await process.call(node.snapshot()), await first):
            manifest = open_published(leading.disk, f"{leading.paths.snapshots}/{one['id']}")
            assert one["time"] == time_text(manifest.time_ns)

    with world:
        world.loop.run(script())


def test_an_only_voter_whose_disk_stalls_leads_on() -> None:
    """Nobody else can lead. Requests to it are done, but late."""
    world = World("alone", node_count=1)

    async def script() -> None:
        [machine] = world.machines
        await world.start(machine)
        await world.until(lambda: world.leader() is not None, LIMIT_S, "it leads")
        process, node, member = machine.process, machine.node, world.leader()
        assert process is not None
        assert node is not None
        assert member is not None
        term, began_s = member.raft.term, world.loop.time()
        machine.pace.slowness = 2000
        made = await process.call(node.snapshot(1000.0))
        timeouts = (world.loop.time() - began_s) * 1000 / machine.config.raft.election_timeout_ms
        assert timeouts > 20, "it stood still for longer than a leader of several may"
        assert made["term"] == member.raft.term == term
        assert member.leads

    with world:
        world.loop.run(script())


@pytest.mark.parametrize("ahead_s", [3600, 0])
def test_a_pause_whose_leader_s_clock_is_an_hour_ahead(ahead_s: int) -> None:
    """Bug: the end of the pause came from that clock. The pause lasted an hour too long once the clock was
    right again, or ended at once if the clock jumped ahead later."""
    world = World("ahead")

    async def script() -> None:
        leading = await form(world)
        process, node = leading.running
        leading.clock.skew_ns += ahead_s * 1_000_000_000
        await process.call(node.pause_writes(5.0))
        leading.clock.skew_ns += (3600 - 2 * ahead_s) * 1_000_000_000
        await asyncio.sleep(3.0)
        row = encode_put("t", "k", pack_value(1))
        with pytest.raises(Paused):
            await process.call(node.write(row))
        await asyncio.sleep(3.5)
        await process.call(node.write(row))

    with world:
        world.loop.run(script())


def test_the_reason_for_the_end_of_a_leadership_is_reported() -> None:
    """A sole voter's request was answered with "the leader changed", without a reason."""
    world = World("alone", node_count=1)

    async def script() -> None:
        [machine] = world.machines
        await world.start(machine)
        await world.until(lambda: world.leader() is not None, LIMIT_S, "it leads")
        process, node = machine.running
        machine.disk.capacity_bytes = machine.disk.used_bytes()
        for number in range(10_000):
            write = node.write(encode_put("t", str(number), pack_value("x" * 500)), timeout_s=1.0)
            try:
                await process.call(write)
            except OutcomeUnknown:
                break
        assert node.replica is not None
        assert node.replica.raft.step_down_reason == "its disk is full"
        machine.disk.heal()
        await world.until(lambda: world.leader() is not None, LIMIT_S, "it leads again")
        machine.pace.slowness = 1000
        asked = process.spawn(node.restore_point("p", 60.0))
        await asyncio.sleep(0.01)
        process.run(node.replica.raft.step_down, "its disk is full")
        with pytest.raises(OutcomeUnknown, match="was in flight: its disk is full"):
            await asked

    with world:
        world.loop.run(script())


def test_a_leader_whose_disk_stalls_lets_another_lead() -> None:
    """Bug 27: it continued to lead, because the other disks are a majority, and kept in memory whatever its
    own disk did not take."""
    world = World("stall")

    async def script() -> None:
        leading = await form(world)
        leader = world.replica(leading)
        assert leader is not None
        process, node = leading.running
        leading.pace.slowness = 30_000
        await process.call(node.write(encode_put("t", "a", pack_value(1))))
        await world.until(lambda: world.leader() not in (None, leader), LIMIT_S, "another leads")
        assert world.replica(leading) is leader
        assert leader.failure is None
        leading.pace.slowness = 1
        await world.until(world.is_converged, 200, "all replicas equal")

    with world:
        world.loop.run(script())


@pytest.mark.parametrize("part", [names.RESTORE_JOURNAL, f"/{names.ASIDE}"])
def test_a_rejoin_whose_fsync_fails_ends_the_node_and_reports_it(part: str) -> None:
    """The disk's error came out unchanged, and HTTP called it a bug in neumann."""
    world = World("rejoin")

    async def script() -> None:
        await form(world)
        leader = world.leader()
        assert leader is not None
        victim = next(m for m in world.machines if m.name != leader.identity.node_id)
        process, node = victim.running
        await world.until(lambda: victim.name in leader.membership.spares(), LIMIT_S, "it can be spared")
        victim.asked_to_rejoin = process
        victim.disk.fail_sync(part)
        process.observer = None  # what the node says arrives before its process ends
        with pytest.raises(StorageFailed, match="Input/output error"):
            await process.call(node.rejoin())
        assert isinstance(node.failed.result(), StorageFailed)
        victim.exit()
        victim.disk = victim.disk.crash(world.random("crash"))
        await world.start(victim)
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")

    with world:
        world.loop.run(script(), 60.0)


def test_a_rejoin_without_space_is_run_again() -> None:
    """The disk was full when the machine's state was to go aside. The world gave up on it without a word, and
    then waited for it."""
    world = World("aside")

    async def script() -> None:
        for machine in world.machines:
            await world.start(machine)
        keeping = keep_all_up(world)
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
        world.is_calm = True
        refused = world.machines[0]
        refused.is_full = True
        refused.disk.capacity_bytes = refused.disk.used_bytes()
        world.crash(refused, loses_power=False)
        refused.was_refused = True
        await asyncio.sleep(1.0)
        assert not refused.is_up
        refused.disk.heal()
        refused.is_full = False
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
        for task in keeping:
            task.cancel()

    with world:
        world.loop.run(script())


def test_an_error_in_a_watcher_fails_the_run() -> None:
    """The watcher ended without a word, and what it watched stayed down."""
    world = World("watchers")

    async def script() -> None:
        watch(_failing())
        await asyncio.sleep(1.0)

    async def _failing() -> None:
        raise RuntimeError("seen")

    with world, pytest.raises(RuntimeError, match="seen"):
        world.loop.run(script())
