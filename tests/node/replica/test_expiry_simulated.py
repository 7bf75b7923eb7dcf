"""How late rows expire, in the virtual time of a simulated cluster. Its `World` checks that none is early.

Each expiring row has an expiry record, and the leader checks the due ones at each tick of its timer. A record
is *replaced* if its row was written again since.
"""

import asyncio

import pytest

from neumann import Put
from tests.sim.coordinating import SimStore
from tests.sim.keeping import form
from tests.sim.replacing import transfer_to
from tests.sim.world import SKEW_NS, World

pytestmark = pytest.mark.integration

TICK_S = 0.025  # The interval of that timer in the simulation's settings.
REPLACED = 40
DAY_NS = 86_400 * 10**9
LIFETIME_S = 30  # This is well above the grace period of ten seconds after a start.
SKEW_S = 2 * SKEW_NS / 1e9  # The clocks of a new world differ by at most this.


def test_an_idle_leader_skips_no_tick_while_due_records_wait(monkeypatch):
    """Replaced records lead to no delete, so the log stays idle while the leader works through them."""
    monkeypatch.setattr("neumann.node.replica.expiry._ROWS_PER_CHECK_MAX", 1)
    world = World("replaced records")

    async def main():
        await form(world)
        db = SimStore(world._setting())

        # Forty replaced records are due just before that of the row "last".
        await db.batch([Put("t", f"k{n}", 1, expires_in=5) for n in range(REPLACED)])
        await db.batch([Put("t", f"k{n}", 2, expires_in=300) for n in range(REPLACED)])
        await db.put("t", "last", 1, expires_in=5)

        # The leader checks one record a tick. It may take 40 % longer than that.
        await asyncio.sleep(5 + 1.4 * REPLACED * TICK_S)
        assert await db.get("t", "last") is None

    with world:
        world.loop.run(main(), limit_s=400)


def run(world, scenario):
    """Form the cluster, and run `scenario(db)` in it."""

    async def main():
        await form(world)
        await scenario(SimStore(world._setting()))

    with world:
        world.loop.run(main(), limit_s=400)


async def restart_all(world):
    for machine in world.machines:
        await world.stop(machine)
    await form(world)


async def expect_expiry(world, db, at_s, late_s):
    """Require that the row "k" exists shortly before the loop's time `at_s`, and not `late_s` after it."""
    await asyncio.sleep(at_s - 3 - world.loop.time())
    assert await db.get("t", "k") is not None

    await asyncio.sleep(at_s + late_s - world.loop.time())
    assert await db.get("t", "k") is None
    assert world.expiry.deletes == 1


@pytest.mark.parametrize("has_new_disk", [False, True], ids=["same disk", "new disk"])
@pytest.mark.parametrize("ahead_s", [0, 3600, -3600], ids=["right clock", "clock ahead", "clock behind"])
def test_a_node_that_was_down_continues_a_lifetime(has_new_disk, ahead_s):
    """Bug: it counted from when it had caught up, so the row lived its whole time again."""
    world = World("late node")
    world.expiry.skew_s = SKEW_S + 1  # A leader's time may be a second from the median of the clocks.

    async def scenario(db):
        late = next(machine for machine in world.machines if machine is not world.leading())
        await world.stop(late)
        await db.put("t", "k", 1, expires_in=LIFETIME_S)
        ends_s = world.loop.time() + LIFETIME_S

        # The node returns after a third of the lifetime, and leads.
        await asyncio.sleep(LIFETIME_S / 3)
        if has_new_disk:
            world.wipe(late)
        late.clock.skew_ns += ahead_s * 10**9
        await world.start(late)
        await world.until(world.is_formed, LIFETIME_S / 3, "it is a voter")
        await transfer_to(world, late)

        await expect_expiry(world, db, ends_s, late_s=3)

    run(world, scenario)


def test_every_node_tells_the_time_that_a_row_has_left():
    world = World("time left")

    async def scenario(db):
        await db.increment("t", "k", expires_in=LIFETIME_S)
        ends_s = world.loop.time() + LIFETIME_S

        # The row is written again, and a follower restarts, so that only log time tells it the row's age.
        await asyncio.sleep(5)
        await db.increment("t", "k", expires_in=LIFETIME_S)
        restarted = next(machine for machine in world.machines if machine is not world.leading())
        await world.stop(restarted)
        await world.start(restarted)
        await world.until(world.is_formed, LIFETIME_S / 3, "it is a voter")

        for machine in world.machines:
            process, node = machine.running
            left_s = await process.call(node.call("expires_in", ("t", "k")))
            assert left_s == pytest.approx(ends_s - world.loop.time(), abs=SKEW_S + 1)

    run(world, scenario)


@pytest.mark.parametrize("node_count", [1, 3])
def test_a_row_expires_after_a_restart_although_the_clocks_were_once_ahead(node_count):
    """Bug: the row bore the future date, and stayed until that date arrived."""
    world = World("corrected clocks", node_count=node_count)

    async def scenario(db):
        for step_ns in (DAY_NS, -DAY_NS):
            for machine in world.machines:
                machine.clock.skew_ns += step_ns
            await asyncio.sleep(1)
            await db.put("t", "other", 1)

        await db.put("t", "k", 1, expires_in=LIFETIME_S)
        await restart_all(world)

        await expect_expiry(world, db, world.loop.time() + LIFETIME_S, late_s=3)

    run(world, scenario)


@pytest.mark.parametrize("steps_ns", [(-DAY_NS, DAY_NS), (-9 * DAY_NS, 9 * DAY_NS, -DAY_NS, DAY_NS)])
def test_a_start_with_clocks_that_are_behind_expires_nothing_early(steps_ns):
    """Bug: at a second such start, the difference between the two wrong clocks counted as the row's age."""
    world = World("clocks behind", node_count=1)
    [machine] = world.machines

    async def scenario(db):
        await db.put("t", "k", 1, expires_in=4 * LIFETIME_S)
        ends_s = world.loop.time() + 4 * LIFETIME_S

        for step_ns in steps_ns:
            await world.stop(machine)
            machine.clock.skew_ns += step_ns
            await form(world)
            await asyncio.sleep(LIFETIME_S / 2)

        await expect_expiry(world, db, ends_s, late_s=1)

    run(world, scenario)
