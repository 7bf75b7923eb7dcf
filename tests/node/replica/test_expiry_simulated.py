"""How late rows expire, in the virtual time of a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from neumann import Put
from tests.sim.coordinating import SimStore
from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration

TICK_S = 0.025  # of the simulation's settings
REPLACED = 40


def test_an_idle_leader_skips_no_tick_while_due_records_wait(monkeypatch):
    """Replaced records lead to no delete, so the log stays idle while the leader works through them."""
    monkeypatch.setattr("neumann.node.replica.expiry._ROWS_PER_CHECK_MAX", 1)
    world = World("replaced records")

    async def main():
        await form(world)
        db = SimStore(world._setting())
        await db.batch([Put("t", f"k{n}", 1, expires_in=5) for n in range(REPLACED)])
        await db.batch([Put("t", f"k{n}", 2, expires_in=300) for n in range(REPLACED)])
        await db.put("t", "last", 1, expires_in=5)
        await asyncio.sleep(5 + 1.4 * REPLACED * TICK_S)
        assert await db.get("t", "last") is None

    with world:
        world.loop.run(main(), limit_s=400)
