"""Memtables stay bounded in bytes while a flush makes no progress.

A memtable holds the rows that a flush has not yet written to a table file. While a flush is pending, a leader
holds back new writes at BYTES_HOLD_WRITES, or at twice the largest frozen memtable if that is more. At
APPLY_MARGIN_BYTES above that limit, any node stops applying.

`@simulated` runs a test in a simulated cluster of three, in virtual time. `write(world, tables)` fills one
memtable of LIVE_BYTES for each letter of `tables`, by default three.
"""

import asyncio

import pytest

from neumann.node.replica import flush_limits
from tests.sim.small_store import (
    LIVE_BYTES,
    SETTLE_S,
    VALUE_BYTES,
    configure,
    follower,
    simulated,
    write,
)
from tests.sim.world import World

LIMIT_BYTES = 3 * LIVE_BYTES
FRAME_BYTES = 2 * VALUE_BYTES
SIX_MEMTABLES = "abcdef"


@pytest.fixture
def world(request, monkeypatch):
    monkeypatch.setattr(flush_limits, "BYTES_HOLD_WRITES", LIMIT_BYTES)
    monkeypatch.setattr(flush_limits, "APPLY_MARGIN_BYTES", LIVE_BYTES)
    with World(request.node.name, configure=configure) as world:
        yield world


def stall_flushes(machine):
    """Block the machine's helper jobs, which include flushes. Returns the event that releases them."""
    jobs, released = machine.node.env.jobs, asyncio.Event()
    run = jobs.run

    async def run_late(*job, **options):
        await released.wait()
        return await run(*job, **options)

    jobs.run = run_late
    return released


@pytest.mark.integration
@simulated
async def test_a_leader_holds_writes_and_keeps_applying(world):
    replica = world.replica(world.leading())
    released = stall_flushes(world.leading())

    writing = asyncio.create_task(write(world, SIX_MEMTABLES))
    await world.until(lambda: replica.store.memtable_bytes >= LIMIT_BYTES, SETTLE_S, "full memtables")
    await asyncio.sleep(0.5)

    assert replica.store.memtable_bytes < LIMIT_BYTES + FRAME_BYTES
    assert replica.state.applied.index == replica.raft.commit_index

    released.set()
    await writing


@pytest.mark.integration
@simulated
async def test_a_follower_stops_applying_and_catches_up(world):
    replica = world.replica(follower(world))
    released = stall_flushes(follower(world))

    await write(world, SIX_MEMTABLES)

    apply_limit_bytes = LIMIT_BYTES + LIVE_BYTES
    assert apply_limit_bytes <= replica.store.memtable_bytes < apply_limit_bytes + FRAME_BYTES

    released.set()
    await world.until(world.is_converged, SETTLE_S, "all replicas equal")


@simulated
async def test_a_memtable_above_the_limit_fills_and_its_flush_holds_no_writes(world, monkeypatch):
    """This is a store with a large `interval_bytes`."""
    monkeypatch.setattr(flush_limits, "BYTES_HOLD_WRITES", LIVE_BYTES // 4)
    store = world.replica(world.leading()).store
    released = stall_flushes(world.leading())

    writing = asyncio.create_task(write(world))
    await world.until(lambda: store.memtable_bytes > 1.5 * LIVE_BYTES, SETTLE_S, "writes during the flush")

    released.set()
    await writing


@pytest.mark.integration
@simulated
async def test_a_leader_that_holds_writes_for_long_steps_down(world):
    leader = world.leading()
    released = stall_flushes(leader)

    writing = asyncio.create_task(write(world, SIX_MEMTABLES))
    await world.until(lambda: world.leader() and world.leading() is not leader, SETTLE_S, "another leader")

    released.set()
    await asyncio.gather(writing, return_exceptions=True)  # The election may fail the held write.
